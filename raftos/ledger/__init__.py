"""The parts of the ledger that run outside the replicated state: signatures, audits and contracts."""
