"""A simulated disk: real files, and a record of what `fsync` has made durable.

Files are known by inode, so the directory must be on tmpfs, which does not reuse inode numbers. SQLite syncs
from C, unobserved: its databases survive a power cut as they are.
"""

from __future__ import annotations

import os
import shutil
from pathlib import Path

DATABASE_SUFFIXES = (".sqlite3", ".sqlite3-wal")


class Disk:
    """A host's files. They move to a new `path` at each crash, away from the process that still unwinds."""

    def __init__(self, folder: Path):
        self.path = folder / "0"
        self.path.mkdir(parents=True)
        self.is_full = False
        """Whether writes to the journal and of large chunks fail, and no space is reported."""
        self._synced = {}
        """By inode: a file's content, or the inode of each of a directory's entries and if it is one too."""

    def sync(self, path: Path):
        if path.is_dir():
            with os.scandir(path) as entries:
                durable = {entry.name: (entry.inode(), entry.is_dir()) for entry in entries}
        else:
            durable = path.read_bytes()
        self._synced[path.stat().st_ino] = durable

    def durable_content(self, relative: str):
        """What a file would contain after a power cut; None if it is deleted or could be missing."""
        inode = self.path.stat().st_ino
        for name in relative.split("/"):
            inode, _ = self._synced.get(inode, {}).get(name, (None, False))
        return self._synced.get(inode) if (self.path / relative).exists() else None

    def crash(self, *, loses_unsynced: bool):
        old, self.path = self.path, self.path.with_name(str(int(self.path.name) + 1))
        if loses_unsynced:
            self._restore(old.stat().st_ino, old, self.path)
        else:
            shutil.copytree(old, self.path, ignore=shutil.ignore_patterns("*-shm"))
        self._synced = {}
        for path in (self.path, *self.path.rglob("*")):
            self.sync(path)

    def _restore(self, inode, old, new):
        new.mkdir(mode=0o700)
        for name, (child, is_folder) in self._synced.get(inode, {}).items():
            if is_folder:
                self._restore(child, old / name, new / name)
            elif ".sqlite3" not in name:
                (new / name).write_bytes(self._synced.get(child, b""))
        for file in old.glob("*"):
            if file.name.endswith(DATABASE_SUFFIXES):
                shutil.copy(file, new)
