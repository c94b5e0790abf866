"""`raftos chat`: rooms and messages."""
