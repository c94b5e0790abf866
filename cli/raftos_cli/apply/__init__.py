"""`raftos apply`."""
