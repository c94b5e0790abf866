"""Writes many files in one command.

Most of the time per file is spent in SQL statements. So consecutive files in one folder share the path
lookup, and the folder's totals are written once for all of them.
"""

from __future__ import annotations

import sqlite3

from raftos.state.command import Rejected
from raftos.state.domain import Context
from raftos.state.domains.files.apply import Content, add_to, check_target
from raftos.state.domains.files.bundle_types import folders_above
from raftos.state.domains.files.charges import check_retained, has_quotas
from raftos.state.domains.files.conditions import Expected
from raftos.state.domains.files.tree import Folder, Ids, Spot, add_totals, find, find_in, make_folders


class BatchWriter:
    """Call `find`, `check` and, if that passes, `write` for each file. Then call `write_totals`."""

    def __init__(self, db: sqlite3.Connection, author: str, context: Context) -> None:
        self._db = db
        self._author = author
        self._context = context
        self._ids = Ids(context)
        self._has_retention_quotas = has_quotas(db, context)
        self._folder: str | None = None
        """The parent of the last file, if it exists."""
        self._chain: list[Folder] = []
        """The ancestors of the last file, from the root down."""
        self._files = 0
        self._bytes = 0
        """What was added to those folders, and is not yet counted in their rows."""

    def find(self, path: str) -> Spot:
        """Resolve a path, reusing the previous file's ancestors if both are in one folder."""
        folder, _, name = path.rpartition("/")
        if folder == self._folder:
            return find_in(self._db, self._chain, path, name)
        self.write_totals()
        spot = find(self._db, path)
        self._chain = spot.chain
        self._folder = None if spot.missing or spot.obstacle else folder
        return spot

    def check(self, spot: Spot, expect_version: Expected, size_bytes: int) -> Rejected | None:
        """Return why a file of this size cannot be written at the spot that was found last."""
        rejected = check_target(self._db, spot, expect_version, size_bytes)
        if rejected or not self._has_retention_quotas:
            return rejected
        return check_retained(self._db, spot.path, size_bytes, self._context)

    def write(self, spot: Spot, content: Content, *, by_s3: bool = False) -> int:
        """Write `content` at the spot that was found last, and return the file's new version."""
        if spot.missing:
            self._chain = make_folders(self._db, spot, self._ids, self._context)
            self._folder = folders_above(spot.path)[0]
        version, more_bytes = add_to(
            self._db, self._chain, spot, content, self._author, self._ids, self._context, by_s3=by_s3
        )
        self._files += spot.file is None
        self._bytes += more_bytes
        for folder in self._chain:  # The next file's quota check must include this file.
            folder.size_bytes += more_bytes
        return version

    def write_totals(self) -> None:
        """Add the buffered file and byte counts to the current folder and its ancestors."""
        add_totals(self._db, self._chain, self._files, self._bytes)
        self._files = 0
        self._bytes = 0
