"""Automatic repair of a damaged member: see docs/decisions/disks.md."""
