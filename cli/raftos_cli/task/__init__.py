"""`raftos task`: submit and inspect tasks."""
