"""`raftos ledger`."""
