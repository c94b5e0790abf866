"""The state inside a snapshot: which chunks a backup needs, and which file versions use them."""

from __future__ import annotations

import sqlite3
import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from itertools import islice
from typing import IO

import msgspec

from raftos.backup.index import ChunkIndex
from raftos.backup.repository import Manifest, Repository
from raftos.backup.results import MAX_PATHS, DamagedBackup
from raftos.backup.state_copy import open_state_copy
from raftos.consensus.snapshots.files import write_to
from raftos.consensus.snapshots.format import MAX_CHUNK_BYTES, Header
from raftos.errors import InvalidInput, NotFound
from raftos.levels import FIRST_LEVEL, SECRETS_SINCE
from raftos.state.domains import files
from raftos.state.domains.files import queries, tree, walk
from raftos.state.domains.files.losses import versions_with
from raftos.state.domains.secrets.domain import wrapped_keys
from raftos.state.tally import SCHEDULING, enabled_level


class Catalog:
    """A private copy of the state in a snapshot."""

    def __init__(self, header: Header, db: sqlite3.Connection, file: IO[bytes]) -> None:
        self.header = header
        self._db = db
        self._file = file
        if not db.execute("SELECT 1 FROM sqlite_schema WHERE name = 'file_chunks'").fetchone():
            raise InvalidInput("this cluster's version stores no files; use `raftos snapshot save`")
        if (root := db.execute("SELECT files FROM file_folders WHERE id = 0").fetchone()) is None:
            raise DamagedBackup("the state is damaged: it has no root folder")
        self.files: int = root[0]
        has_table = enabled_level(db) >= SECRETS_SINCE
        self.secrets: int = db.execute("SELECT count(*) FROM secrets").fetchone()[0] if has_table else 0
        self.store_key_ids = set(wrapped_keys(db)) if self.secrets else set()

    def chunks(self) -> Iterator[tuple[bytes, int, int]]:
        """Hash, size and placement group of each stored chunk, ordered by group."""
        return self._db.execute("SELECT hash, bytes, grp FROM file_chunks WHERE revision > 0 ORDER BY grp")

    def unreadable_versions(self, has_chunk: Callable[[bytes], object]) -> list[str]:
        """File versions with a missing chunk, up to `MAX_PATHS`. Chunks that no version uses do not count."""
        lost = versions_with(self._db, lambda name: not has_chunk(name))
        found = (f"{each.path} (version {each.version})" for each in lost)
        return sorted(islice(found, MAX_PATHS))

    def is_folder(self, path: str) -> bool:
        """Raises NotFound."""
        spot = tree.find(self._db, path)
        if spot.folder is None and spot.file is None:
            raise NotFound(f"this backup has no {path}; try an older one from `raftos backup ls`")
        return spot.folder is not None

    def walk(self, path: str) -> Iterator[tuple[str, int]]:
        """Relative name and size of a file, or of all below a folder. A folder's name ends in `/`."""
        if not self.is_folder(path):
            yield path.rpartition("/")[2], self.open(path)[0].size_bytes
            return
        after = ""
        while items := walk.walk(self._db, files.Walk(path, after=after)).items:
            yield from ((each.name, each.size_bytes) for each in items)
            after = items[-1].name

    def open(self, path: str) -> tuple[files.Opened, Iterator[bytes]]:
        """The current version of a file, and the hashes of its chunks."""
        opened = queries.open_file(self._db, files.Open(path))
        segments = (files.Segment(each.content, each.number) for each in opened.segments)
        return opened, (name for each in segments for name in queries.segment(self._db, each).hashes)

    def export(self, output: IO[bytes]) -> None:
        """Write the state as a snapshot in which task scheduling is paused until the files are back."""
        self._db.execute("REPLACE INTO tallies VALUES (?, 0, 0, ?)", (SCHEDULING, FIRST_LEVEL))
        header = msgspec.structs.replace(self.header, raw_bytes=self._file.seek(0, 2))
        self._file.seek(0)
        write_to(output, header, iter(lambda: self._file.read(MAX_CHUNK_BYTES), b""))


@contextmanager
def open_catalog(snapshot: IO[bytes]) -> Iterator[Catalog]:
    """Extract and check a snapshot. Raises DamagedBackup."""
    with open_state_copy(snapshot) as copy:
        yield Catalog(copy.summary.header, copy.db, copy.file)


@contextmanager
def catalog_of(repository: Repository, index: ChunkIndex, manifest: Manifest) -> Iterator[Catalog]:
    """The state of a stored backup. Raises DamagedBackup."""
    with tempfile.TemporaryFile() as snapshot, ExitStack() as stack:
        try:
            snapshot.writelines(repository.read_chunk(index.find(name)) for name in manifest.snapshot)
            catalog = stack.enter_context(open_catalog(snapshot))
        except DamagedBackup as error:
            raise DamagedBackup(f"backup {manifest.backup.id} has lost its state: {error.message}") from error
        yield catalog
