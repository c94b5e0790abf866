"""Automatic repair of a damaged member: see docs/decisions/repair.md."""
