"""The locations of all chunks in a repository, in a temporary database so that memory stays bounded."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress

from raftos.backup.repository import Location, Repository
from raftos.backup.results import DamagedBackup, Progress
from raftos.chunks.content import Content
from raftos.errors import NotFound, RaftosError

READERS = 8

_SCHEMA = """
CREATE TABLE chunks (hash, pack, offset, length, compressed, PRIMARY KEY (hash, pack)) WITHOUT ROWID;
CREATE INDEX by_pack ON chunks (pack, offset);
CREATE TABLE needed (hash PRIMARY KEY, verified DEFAULT 0) WITHOUT ROWID;
"""
_NEEDED_IN = "SELECT chunks.* FROM chunks JOIN needed USING (hash) WHERE pack = ?"


class ChunkIndex:
    def __init__(self, db: sqlite3.Connection, repository: Repository) -> None:
        self._db = db
        self._repository = repository
        self.packs: dict[str, int] = {}
        """The size of each pack that existed at the last `refresh`."""
        self.damage = repository.damage
        self._is_settled = False
        """Whether a second listing has confirmed the packs. One beside a prune can miss a moving chunk."""
        db.executescript(_SCHEMA)
        self.refresh()

    @property
    def damaged(self) -> dict[str, str]:
        """The problem of each pack that was found damaged."""
        return {name: problem for name, problem in self.damage.seen.items() if name in self.packs}

    def refresh(self) -> bool:
        """Follow a prune or a backup in another process, and return whether the packs have changed."""
        before, self.packs = self.packs, self._repository.packs()
        for pack in before.keys() - self.packs:
            self.forget(pack)
        names = [pack for pack in self.packs if pack not in before]
        with ThreadPoolExecutor(READERS) as readers:
            for start in range(0, len(names), READERS):
                for locations in readers.map(self._read, names[start : start + READERS]):
                    self.add(locations)
        return self.packs != before

    def _read(self, pack: str) -> list[Location]:
        size_bytes = self.packs[pack]
        try:
            locations = self._repository.index_of(pack, size_bytes)
        except NotFound:
            return []
        except DamagedBackup as error:
            self.damage.add(pack, error.message)
            return []
        if (expected := locations[-1].offset + locations[-1].length) != size_bytes:
            self.damage.add(pack, f"{pack} is damaged: it has {size_bytes} bytes, expected {expected}")
        return [each for each in locations if each.offset + each.length <= size_bytes]

    def add(self, locations: Iterable[Location]) -> None:
        self._db.executemany(
            "REPLACE INTO chunks (hash, pack, offset, length, compressed) VALUES (?, ?, ?, ?, ?)", locations
        )

    def verify(self, locations: list[Location]) -> None:
        """Read chunks of one pack, and drop the damaged ones from the index."""
        try:
            for location, content in self._repository.read_chunks(locations):
                if content is None:
                    self._db.execute("DELETE FROM chunks WHERE hash = ? AND pack = ?", location[:2])
        except NotFound:
            self.forget(locations[0].pack)
            self.refresh()

    def verify_suspects(self, progress: Progress) -> None:
        """Verify the packs in which any command has found damage."""
        for pack in self.damage.recorded().intersection(self.packs):
            progress(0, 0)
            self.verify(self.in_pack(pack))

    def verify_needed(self, progress: Progress) -> None:
        """Verify the chunks that have become needed since the last call."""
        query = f"{_NEEDED_IN} AND NOT verified ORDER BY offset"
        for pack in self.packs:
            progress(0, 0)
            self.verify([Location(*row) for row in self._db.execute(query, (pack,))])
        self._db.execute("UPDATE needed SET verified = 1 WHERE NOT verified")

    def forget(self, pack: str) -> None:
        self._db.execute("DELETE FROM chunks WHERE pack = ?", (pack,))

    def read(self, name: bytes) -> Content:
        """The first intact copy of a chunk, even if a prune moves it meanwhile. Raises DamagedBackup."""
        while True:
            problem = "a pack is missing or unreadable"
            copies = self.find(name)
            for copy in copies:
                with suppress(NotFound):
                    ((_, content),) = self._repository.read_chunks([copy])
                    if content is not None:
                        return content
                    problem = f"{copy.pack} is damaged"
            if (self._is_settled and not copies) or not self.refresh():
                self._is_settled = True
                raise DamagedBackup(problem)

    def need(self, names: Iterable[bytes]) -> None:
        """Mark chunks that a retained backup uses."""
        self._db.executemany("INSERT OR IGNORE INTO needed (hash) VALUES (?)", zip(names))

    def needed_in(self, pack: str) -> list[Location]:
        query = f"{_NEEDED_IN} ORDER BY offset"
        return [Location(*row) for row in self._db.execute(query, (pack,))]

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
