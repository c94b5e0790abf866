"""`raftos logs`: the output of any kind of work."""
