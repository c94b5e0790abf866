"""`raftos gateway`."""
