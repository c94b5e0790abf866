"""`raftos bench`: load generators."""
