"""`raftos session`."""
