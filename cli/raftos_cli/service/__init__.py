"""`raftos service`."""
