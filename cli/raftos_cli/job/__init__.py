"""`raftos run` and `raftos flow`."""
