"""`raftos dev`: local development clusters."""
