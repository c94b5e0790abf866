"""The `raftos` command line."""
