"""Detects restarts of SQLite's write-ahead log."""

from raftos.state import storage


def wal_header(machine):
    """Each restart writes a new header, and syncs it."""
    return (machine.folder / f"{storage.FILE_NAME}-wal").read_bytes()[:32]
