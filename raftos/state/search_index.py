"""The files of a member's own search index, which is in neither the log nor the snapshots.

The index is a set of **segments**. Each is an FTS5 database that is written once, and covers the texts of one
range of revisions. A search scans what no segment covers, so any segment may be deleted at any time. A
removed word is erased by replacing its segment.

A file's name holds its hash. So it needs no sync: a file that a crash has left incomplete is not loaded.
"""

from __future__ import annotations

import json
import sqlite3
import threading
from collections.abc import Callable, Iterable
from contextlib import closing, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

import msgspec
import structlog
from blake3 import blake3

from raftos.state.fulltext import FOLDED_TOKENS, Row

FOLDER_NAME = "search"
PARTIAL_NAME = "segment.partial"
HASH_BYTES = 16
READ_BYTES = 2**20
PROGRESS_STEPS = 100_000
"""SQLite's steps between two reports of progress: a few for each full segment."""

_SCHEMA = f"""
    PRAGMA temp_store = MEMORY;
    PRAGMA synchronous = OFF;
    CREATE TEMP TABLE staged (id INTEGER PRIMARY KEY, part INTEGER, text TEXT);
    CREATE TABLE coverage (json TEXT);
    CREATE VIRTUAL TABLE words USING fts5 (part, text, content = '', {FOLDED_TOKENS});
"""
# One statement for many rows, because each statement waits for the GIL, and makes FTS5 flush.
_STAGE = """
    INSERT INTO staged
    SELECT json_extract(value, '$[0]'), json_extract(value, '$[1]'), json_extract(value, '$[2]')
    FROM json_each(?)
"""
_BUILD = """
    INSERT INTO words (rowid, part, text) SELECT id, part, text FROM staged ORDER BY id;
    INSERT INTO words (words) VALUES ('optimize');
"""

_log = structlog.get_logger(__name__)


class Coverage(msgspec.Struct, frozen=True):
    """What a segment holds: the texts with ids above `after`, up to `through`, as of `revision`."""

    history: str
    """Tells states apart whose revisions mean different things, as before and after a recovery."""
    revision: int
    after: int
    through: int
    size_bytes: int
    oldest: list[int]
    """The first id of each part. Texts are deleted oldest first, so one of these is the first to go."""


@dataclass(eq=False)
class Segment:
    path: Path
    coverage: Coverage
    modified_ns: int
    """The file's modification time when its hash was checked."""
    checked_revision: int
    """None of its texts has changed between `coverage.revision` and this revision."""

    def connect(self) -> sqlite3.Connection:
        """Open the file, whose FTS5 table is `words`. Raises OSError, sqlite3.Error."""
        if self.path.stat().st_mtime_ns != self.modified_ns:
            raise OSError("the file was modified")
        return _connect(self.path)


class SearchIndex:
    """The segments in one directory. Searches run on any thread, and one thread at a time writes."""

    def __init__(self, state_folder: Path) -> None:
        self.folder = state_folder / FOLDER_NAME
        self.segments: tuple[Segment, ...] = ()
        """Newest first, without overlaps. A change replaces the tuple."""
        self.progress = 0
        """A number that grows while the index is being built."""
        self.obstacle = ""
        """Why the last attempt to build the index failed; empty if it did not."""
        self.request: Callable[[], None] = lambda: None
        """Called on a search's thread to ask for the texts that no segment covers to be indexed."""
        self._lock = threading.Lock()

    def load(self) -> None:
        """Check every file against its hash, use the intact ones, and delete the others. Raises OSError."""
        if not self.folder.is_dir():
            return
        (self.folder / PARTIAL_NAME).unlink(missing_ok=True)
        known = {segment.path for segment in self.segments}
        found = []
        for path in list(self.folder.iterdir()):
            try:
                segment = _verified(path)
            except (OSError, sqlite3.Error, msgspec.DecodeError) as error:
                _log.warning("rebuilding a part of the search index", file=path.name, reason=str(error))
                path.unlink(missing_ok=True)
            else:
                if path not in known:
                    found.append(segment)
        # A crash can leave a segment beside its replacement, which is newer.
        for segment in sorted(found, key=lambda each: each.coverage.revision):
            self._install(segment)
        self.discard(segment for segment in self.segments if not segment.path.exists())

    def add(self, coverage: Coverage, staging: Staging) -> None:
        """Write a segment, and delete those that it overlaps. Raises OSError, sqlite3.Error."""
        self.folder.mkdir(mode=0o700, exist_ok=True)
        partial = self.folder / PARTIAL_NAME
        try:
            staging.write(coverage, partial, self._note_progress)
            path = partial.rename(self.folder / _name_of(partial))
        finally:
            partial.unlink(missing_ok=True)
        self._install(Segment(path, coverage, path.stat().st_mtime_ns, coverage.revision))

    def _note_progress(self) -> None:
        self.progress += 1

    def _install(self, segment: Segment) -> None:
        new = segment.coverage
        with self._lock:
            replaced = [
                each
                for each in self.segments
                if each.coverage.after < new.through and new.after < each.coverage.through
            ]
            kept = [each for each in self.segments if each not in replaced]
            self.segments = tuple(sorted([*kept, segment], key=lambda each: -each.coverage.through))
        for each in replaced:
            if each.path != segment.path:
                each.path.unlink(missing_ok=True)

    def discard(self, segments: Iterable[Segment]) -> None:
        """Stop using segments, and delete their files."""
        with self._lock:
            discarded = [each for each in segments if each in self.segments]
            self.segments = tuple(each for each in self.segments if each not in discarded)
            for each in discarded:
                with suppress(OSError):  # The next `load` finds the file, and it is checked again.
                    each.path.unlink()


class Searcher(NamedTuple):
    """What a reader gives a search besides its connection."""

    search_index: SearchIndex
    scan_s: float
    """How long the search may scan texts that are not indexed."""
    is_over_budget: Callable[[], bool]
    """Counts a tick of SQLite's work, and returns whether the query has done too much."""
    reset_budget: Callable[[], None]


class Staging:
    """Collects the rows of a new segment in memory."""

    def __init__(self) -> None:
        self._db = sqlite3.connect(":memory:", isolation_level=None, check_same_thread=False)
        self._db.executescript(_SCHEMA)

    def add(self, rows: list[Row]) -> None:
        """Add rows whose texts are folded into terms."""
        # SQLite's JSON ends a string at a NUL, which only separates words.
        cleaned = [(text_id, part, text.replace("\0", " ")) for text_id, part, text in rows]
        self._db.execute(_STAGE, (json.dumps(cleaned, ensure_ascii=False),))

    def write(self, coverage: Coverage, path: Path, on_progress: Callable[[], None]) -> None:
        """Index the rows into a new file. Only `on_progress` needs the GIL."""
        self._db.set_progress_handler(on_progress, PROGRESS_STEPS)
        self._db.execute("INSERT INTO coverage (json) VALUES (?)", (msgspec.json.encode(coverage).decode(),))
        self._db.executescript(_BUILD)
        self._db.execute("VACUUM INTO ?", (str(path.resolve()),))

    def close(self) -> None:
        self._db.close()


def _connect(path: Path) -> sqlite3.Connection:
    return sqlite3.connect(f"{path.absolute().as_uri()}?mode=ro&immutable=1", uri=True)


def _name_of(path: Path) -> str:
    """Return the name that a segment's file must have. Raises OSError."""
    digest = blake3()
    with path.open("rb") as file:
        while block := file.read(READ_BYTES):
            digest.update(block)
    return f"{digest.hexdigest(HASH_BYTES)}.index"


def _verified(path: Path) -> Segment:
    """Read a segment's file. Raises OSError, sqlite3.Error or msgspec.DecodeError if it is damaged."""
    modified_ns = path.stat().st_mtime_ns
    if _name_of(path) != path.name:
        raise OSError("the file does not match its hash")
    with closing(_connect(path)) as db:
        (encoded,) = db.execute("SELECT json FROM coverage").fetchone()
    coverage = msgspec.json.decode(encoded, type=Coverage)
    return Segment(path, coverage, modified_ns, coverage.revision)
