"""The state inside a snapshot: which chunks a backup needs, and which file versions use them."""

from __future__ import annotations

import sqlite3
import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from itertools import islice
from pathlib import Path
from typing import IO

import msgspec

from raftos.backup.index import ChunkIndex
from raftos.backup.repository import Manifest, Repository
from raftos.backup.results import MAX_PATHS, DamagedBackup
from raftos.consensus.snapshots.files import write_to
from raftos.consensus.snapshots.format import MAX_CHUNK_BYTES, Decoder, Header
from raftos.errors import InvalidInput
from raftos.levels import FIRST_LEVEL, SECRETS_SINCE, unreadable
from raftos.portable import IS_LINUX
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
        self.files: int = db.execute("SELECT files FROM file_folders WHERE id = 0").fetchone()[0]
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

    def export(self, output: IO[bytes]) -> None:
        """Write the state as a snapshot in which task scheduling is paused until the files are back."""
        self._db.execute("REPLACE INTO tallies VALUES (?, 0, 0, ?)", (SCHEDULING, FIRST_LEVEL))
        header = msgspec.structs.replace(self.header, raw_bytes=self._file.seek(0, 2))
        self._file.seek(0)
        write_to(output, header, iter(lambda: self._file.read(MAX_CHUNK_BYTES), b""))


@contextmanager
def open_catalog(snapshot: IO[bytes]) -> Iterator[Catalog]:
    """Extract and check a snapshot. On Linux the copy has no name, so a kill leaves nothing behind."""
    snapshot.seek(0)
    decoder = Decoder(snapshot)
    if why := unreadable(decoder.header.state_format):
        raise InvalidInput(f"the state {why}")
    with ExitStack() as stack:
        directory = tempfile.TemporaryDirectory(prefix="raftos-backup-")
        path = Path(stack.enter_context(directory), "state")
        file = stack.enter_context(path.open("w+b"))
        db = stack.enter_context(closing(sqlite3.connect(path, isolation_level=None)))
        if IS_LINUX:
            directory.cleanup()
        file.writelines(decoder.chunks())
        # Bytes 18 and 19 of SQLite's header select WAL mode, which needs named files beside the database.
        file.seek(18)
        file.write(b"\x01\x01")
        file.flush()
        db.execute("PRAGMA journal_mode = OFF")
        yield Catalog(decoder.header, db, file)


@contextmanager
def catalog_of(repository: Repository, index: ChunkIndex, manifest: Manifest) -> Iterator[Catalog]:
    """The state of a stored backup. Raises DamagedBackup."""
    with tempfile.TemporaryFile() as snapshot:
        try:
            snapshot.writelines(repository.read_chunk(index.find(name)) for name in manifest.snapshot)
        except DamagedBackup as error:
            raise DamagedBackup(f"backup {manifest.backup.id} has lost its state: {error.message}") from error
        with open_catalog(snapshot) as catalog:
            yield catalog
