"""Options, output and helpers shared by all commands."""
