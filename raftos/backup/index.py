"""The locations of all chunks in a repository, in a temporary database so that memory stays bounded."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager

from raftos.backup.repository import Location, Repository
from raftos.backup.results import DamagedBackup
from raftos.errors import RaftosError

READERS = 8

_SCHEMA = """
CREATE TABLE chunks (hash, pack, offset, length, compressed, PRIMARY KEY (hash, pack)) WITHOUT ROWID;
CREATE INDEX by_pack ON chunks (pack, offset);
"""


class ChunkIndex:
    def __init__(self, db: sqlite3.Connection, repository: Repository) -> None:
        self._db = db
        self._repository = repository
        self.packs = repository.packs()
        """The size of each pack that existed when the index was built."""
        self.damaged: dict[str, str] = {}
        """For each damaged pack, a description of the error in its index or size."""
        db.executescript(_SCHEMA)
        names = list(self.packs)
        with ThreadPoolExecutor(READERS) as readers:
            for start in range(0, len(names), READERS):
                for locations in readers.map(self._read, names[start : start + READERS]):
                    self.add(locations)

    def _read(self, pack: str) -> list[Location]:
        size_bytes = self.packs[pack]
        try:
            locations = self._repository.index_of(pack, size_bytes)
        except DamagedBackup as error:
            self.damaged[pack] = error.message
            return []
        if (expected := locations[-1].offset + locations[-1].length) != size_bytes:
            self.damaged[pack] = f"{pack} is damaged: it has {size_bytes} bytes, expected {expected}"
        return [each for each in locations if each.offset + each.length <= size_bytes]

    def add(self, locations: Iterable[Location]) -> None:
        self._db.executemany("REPLACE INTO chunks VALUES (?, ?, ?, ?, ?)", locations)

    def discard(self, location: Location) -> None:
        self._db.execute("DELETE FROM chunks WHERE hash = ? AND pack = ?", location[:2])

    def find(self, name: bytes) -> list[Location]:
        return [Location(*row) for row in self._db.execute("SELECT * FROM chunks WHERE hash = ?", (name,))]

    def in_pack(self, pack: str) -> list[Location]:
        rows = self._db.execute("SELECT * FROM chunks WHERE pack = ? ORDER BY offset", (pack,))
        return [Location(*row) for row in rows]


@contextmanager
def open_index(repository: Repository) -> Iterator[ChunkIndex]:
    try:
        with closing(sqlite3.connect("")) as db:
            yield ChunkIndex(db, repository)
    except sqlite3.OperationalError as error:
        raise RaftosError(f"cannot use a temporary database: {error}; check the space in TMPDIR") from error
