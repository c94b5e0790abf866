"""The path of a write or a read through a member."""
