"""`raftos fs`: the file store."""
