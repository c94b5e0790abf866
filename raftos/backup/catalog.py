"""The state inside a snapshot: the chunks that a backup needs, and its files, keys and messages.

Creating, verifying and pruning need only the state's `backup_*` views, so they work with any later format.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from itertools import islice
from typing import IO

import msgspec

from raftos.backup.index import ChunkIndex
from raftos.backup.repository import Manifest
from raftos.backup.results import MAX_PATHS, BackupPath, DamagedBackup
from raftos.backup.scratch import scratch_file
from raftos.backup.state_copy import open_state_copy
from raftos.common.progress import OnPhase, Phase, ignore_phase
from raftos.consensus.snapshots.files import write_to
from raftos.consensus.snapshots.format import MAX_CHUNK_BYTES, Header
from raftos.errors import InvalidInput, NotFound
from raftos.levels import BACKUP_VIEWS_SINCE, FIRST_LEVEL, FORMAT, LEVEL, MIN_LEVEL, SECRETS_SINCE, unreadable
from raftos.state.command import MAX_ROWS
from raftos.state.domains import chat, files, kv
from raftos.state.domains.access import NamedFolder
from raftos.state.domains.access.named_folders import holder_of
from raftos.state.domains.chat.queries import history
from raftos.state.domains.files import Found, Opened, queries, tree, walk
from raftos.state.domains.files.buckets import all_rules
from raftos.state.domains.files.contents import hashes_in
from raftos.state.domains.files.losses import versions_with
from raftos.state.domains.files.spec import check_path
from raftos.state.domains.files.unreachable import drop_unreachable
from raftos.state.domains.kv.queries import list_keys
from raftos.state.domains.secrets.domain import wrapped_keys
from raftos.state.tally import SCHEDULING, enabled_level


class StoredFolder(msgspec.Struct, frozen=True):
    """A folder's own settings. The state of an older release lacks some of them."""

    lasting: int = 0
    mode: int | None = None
    mtime_ns: int | None = None
    uid: int | None = None
    gid: int | None = None
    copies: int | None = None
    keep_ms: int | None = None
    is_keep_chosen: int | None = None
    quota_bytes: int | None = None


class Catalog:
    """A private copy of the state in a snapshot."""

    def __init__(self, header: Header, db: sqlite3.Connection, file: IO[bytes]) -> None:
        self.header = header
        self._db = db
        self._file = file
        self._has_views = header.state_format > FORMAT or enabled_level(db) >= BACKUP_VIEWS_SINCE
        file_count, self.secrets, key_ids = _summary(db) if self._has_views else _summary_from_tables(db)
        if file_count is None:
            raise DamagedBackup("the state is damaged: it has no root folder")
        self.files = file_count
        self.store_key_ids = key_ids if self.secrets else set()

    def chunks(self) -> Iterator[tuple[bytes, int, int]]:
        """Hash, size and placement group of each stored chunk, ordered by group."""
        if self._has_views:
            return self._db.execute("SELECT hash, bytes, grp FROM backup_chunks ORDER BY grp")
        return self._db.execute("SELECT hash, bytes, grp FROM file_chunks WHERE revision > 0 ORDER BY grp")

    def unreadable_versions(self, has_chunk: Callable[[bytes], object]) -> list[str]:
        """File versions with a missing chunk, up to `MAX_PATHS`. Chunks that no version uses do not count."""
        find = _versions_with if self._has_views else versions_with
        lost = find(self._db, lambda name: not has_chunk(name))
        return sorted(islice((f"{each[0]} (version {each[1]})" for each in lost), MAX_PATHS))

    def _require_known_format(self) -> None:
        if why := unreadable(self.header.state_format):
            raise InvalidInput(f"the state {why}")

    def is_folder(self, path: str) -> bool:
        """Raises NotFound, InvalidInput."""
        self._require_known_format()
        check_path(path)
        spot = tree.find(self._db, path)
        if spot.folder is None and spot.file is None:
            raise NotFound(f"this backup has no {path}; try another from `raftos backup ls`")
        return spot.folder is not None

    def paths(self, path: str) -> Iterator[BackupPath]:
        """A file, or all below a folder, each folder before its contents. Raises NotFound, InvalidInput."""
        path = path.rstrip("/") or "/"
        if not self.is_folder(path):
            yield _file_at(path, self.open(path)[0])
            return
        after = ""
        while items := walk.walk(self._db, files.Walk(path, after=after, deep=False)).items:
            for each in items:
                name = f"{path.rstrip('/')}/{each.name.removesuffix('/')}"
                if each.name.endswith("/"):
                    yield BackupPath(name, "folder", 0)
                    yield from self.paths(name)
                else:
                    yield _file_at(name, each)
            after = items[-1].name

    def versions(self, path: str) -> Iterator[tuple[str, Found | Opened]]:
        """Yield the path and current version of each file at or under a path. Raises as `paths` does."""
        if not self.is_folder(path):
            yield path, self.open(path)[0]
            return
        base = path.removesuffix("/")
        after = ""
        while items := walk.walk(self._db, files.Walk(path, after=after)).items:
            yield from ((f"{base}/{each.name}", each) for each in items if not each.name.endswith("/"))
            after = items[-1].name

    def folders(self, path: str, *, with_ancestors: bool) -> dict[str, StoredFolder]:
        """Return the folders at or under a path that were created explicitly, or have settings."""
        spot = tree.find(self._db, path)
        numbers = [each.number for each in spot.chain] if with_ancestors else []
        if spot.folder is not None:
            entries = tree.entries_after(self._db, spot.folder.number, "")
            numbers += [spot.folder.number, *(number for name, number in entries if name.endswith("/"))]
        found = {}
        for number in numbers:
            cursor = self._db.execute("SELECT * FROM file_folders WHERE id = ?", (number,))
            row = dict(sqlite3.Row(cursor, cursor.fetchone()))
            folder = msgspec.convert(row, StoredFolder)
            if folder != StoredFolder():
                found[tree.path_of(self._db, number)] = folder
        return found

    def bucket_rules(self) -> dict[str, files.BucketRules]:
        """Return the S3 rules of each bucket that has any, by its path."""
        return all_rules(self._db)

    def holders(self, folders: Iterable[NamedFolder]) -> dict[str, int]:
        """Return which holder of its name had files in each of a cluster's folders, or NO_HOLDER."""
        return {each.path: holder_of(self._db, each.name, each.path) for each in folders}

    def folder_attributes(self, path: str) -> files.Attributes:
        return walk.walk(self._db, files.Walk(path, limit=1, deep=False)).attributes or files.Attributes()

    def keys(self, prefix: str) -> Iterator[kv.Item]:
        """The keys that start with a prefix, in order. Raises InvalidInput."""
        self._require_known_format()
        query = kv.List(prefix, MAX_ROWS)
        query.validate()
        while True:
            page = list_keys(self._db, query)
            yield from page.items
            if page.cursor is None:
                return
            query = kv.List(prefix, MAX_ROWS, page.cursor)

    def messages(self, room: str) -> Iterator[chat.Message]:
        """The messages of a room, oldest first. Raises NotFound, InvalidInput."""
        self._require_known_format()
        query = chat.History(room, limit=MAX_ROWS)
        query.validate()
        try:
            while items := history(self._db, query).items:
                yield from items
                query = chat.History(room, since=items[-1].sequence, limit=MAX_ROWS)
        except NotFound:
            raise NotFound(f"this backup has no room {room!r}; try another from `raftos backup ls`") from None

    def open(self, path: str) -> tuple[files.Opened, Iterator[bytes]]:
        """The current version of a file, and the hashes of its chunks."""
        opened = queries.open_file(self._db, files.Open(path))
        segments = (files.Segment(each.content, each.number) for each in opened.segments)
        return opened, (name for each in segments for name in queries.segment(self._db, each).hashes)

    def export(self, output: IO[bytes], on_phase: OnPhase = ignore_phase) -> None:
        """Write the state as a snapshot in which task scheduling is paused until the files are back."""
        self._require_known_format()
        self._db.execute(
            "REPLACE INTO tallies (name, value, most, since) VALUES (?, 0, 0, ?)", (SCHEDULING, FIRST_LEVEL)
        )
        self._write(output, on_phase)

    def drop_unreachable(self, snapshot: IO[bytes], on_phase: OnPhase = ignore_phase) -> None:
        """Delete unfinished uploads and expired contents from this state, and from its `snapshot`.

        A state of another level than this version serves stays as it is.
        """
        if self.header.state_format > FORMAT or not MIN_LEVEL <= enabled_level(self._db) <= LEVEL:
            return
        on_phase(Phase("leaving out unfinished uploads"))
        self._db.execute("PRAGMA secure_delete = ON")
        self._db.execute("BEGIN")
        has_changed = drop_unreachable(self._db, self.header.time_ms, self.header.revision)
        self._db.execute("COMMIT")
        if has_changed:
            snapshot.seek(0)
            snapshot.truncate()
            self._write(snapshot, on_phase)

    def _write(self, output: IO[bytes], on_phase: OnPhase) -> None:
        header = msgspec.structs.replace(self.header, raw_bytes=self._file.seek(0, 2))
        self._file.seek(0)

        def read() -> bytes:
            on_phase(Phase("writing the state", self._file.tell(), header.raw_bytes))
            return self._file.read(MAX_CHUNK_BYTES)

        write_to(output, header, iter(read, b""))


def _file_at(path: str, file: files.Opened | files.Found) -> BackupPath:
    return BackupPath(
        path, "link" if files.is_link(file.headers, file.size_bytes) else "file", file.size_bytes
    )


def _summary(db: sqlite3.Connection) -> tuple[int | None, int, set[str]]:
    """The number of files, the number of secrets, and the ids of the store keys."""
    [(file_count, secrets)] = db.execute("SELECT files, secrets FROM backup_state")
    return file_count, secrets, {key_id for (key_id,) in db.execute("SELECT id FROM backup_store_keys")}


def _summary_from_tables(db: sqlite3.Connection) -> tuple[int | None, int, set[str]]:
    if not db.execute("SELECT 1 FROM sqlite_schema WHERE name = 'file_chunks'").fetchone():
        raise InvalidInput("this cluster's version stores no files; use `raftos snapshot save`")
    [(file_count,)] = db.execute("SELECT max(files) FROM file_folders WHERE id = 0")
    if enabled_level(db) < SECRETS_SINCE:
        return file_count, 0, set()
    return file_count, db.execute("SELECT count(*) FROM secrets").fetchone()[0], set(wrapped_keys(db))


def _versions_with(db: sqlite3.Connection, is_lost: Callable[[bytes], bool]) -> Iterator[tuple[str, int]]:
    rows = db.execute("SELECT content, hashes FROM backup_contents")
    if lost := {content for content, hashes in rows if any(map(is_lost, hashes_in(hashes)))}:
        versions = db.execute("SELECT path, version, content FROM backup_versions")
        yield from ((path, version) for path, version, content in versions if content in lost)


@contextmanager
def open_catalog(snapshot: IO[bytes], on_phase: OnPhase = ignore_phase) -> Iterator[Catalog]:
    """Extract and check a snapshot. Raises DamagedBackup."""
    with open_state_copy(snapshot, on_phase) as copy:
        yield Catalog(copy.summary.header, copy.db, copy.file)


@contextmanager
def catalog_of(index: ChunkIndex, manifest: Manifest, on_phase: OnPhase = ignore_phase) -> Iterator[Catalog]:
    """The state of a stored backup. Raises DamagedBackup."""
    with scratch_file() as snapshot, ExitStack() as stack:
        try:
            for name in manifest.snapshot:
                snapshot.write(index.read(name))
                on_phase(Phase("reading the state", snapshot.tell()))
            catalog = stack.enter_context(open_catalog(snapshot, on_phase))
            snapshot.close()  # Frees its space.
        except DamagedBackup as error:
            problem = f"backup {manifest.backup.id} has lost its state: {error.message}"
            index.damage.add(manifest.name, problem)
            raise DamagedBackup(problem) from error
        yield catalog
