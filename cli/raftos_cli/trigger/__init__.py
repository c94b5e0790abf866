"""`raftos trigger`."""
