"""Stores the origins of jobs' results.

An origin belongs to a content, which never changes. So it follows moves, copies and restores, is void after
an edit, and is deleted with the last version that has the content. The results of one submission share a row.

A job can also store a content that it has copied from another file. That origin holds only for the stored
file, or a job could claim the files that its owner may merely read.
"""

from __future__ import annotations

import sqlite3
from typing import NamedTuple

import msgspec

from raftos.levels import RESULTS_SINCE
from raftos.state.command import encode_compact
from raftos.state.domain import Context
from raftos.state.domains.files.origin_types import RunKind
from raftos.state.tally import ROW_BYTES, STATE_BYTES, enabled_level

ANY_FILE = 0

_FIND = f"""
SELECT run, origin FROM result_origins WHERE content = ? AND file IN ({ANY_FILE}, ?) ORDER BY file DESC
"""  # noqa: S608 - a constant
_ADD = "INSERT INTO result_origins (content, file, run, origin) VALUES (?, ?, ?, ?)"
_DROP_ALL = "DELETE FROM result_origins WHERE content = ? RETURNING run, length(origin)"
_DROP_ONE = "DELETE FROM result_origins WHERE content = ? AND file = ? RETURNING run, length(origin)"
_REFER = "UPDATE result_runs SET refs = refs + ? WHERE id = ?"
_DROP_RUN = "DELETE FROM result_runs WHERE id = ? AND refs = 0 RETURNING length(run)"
_BYTES = """
SELECT (SELECT total(?1 + length(origin)) FROM result_origins)
    + (SELECT total(?1 + length(run)) FROM result_runs)
"""
_MISCOUNTED = """
SELECT id FROM result_runs LEFT JOIN (SELECT run AS id, count(*) AS used FROM result_origins GROUP BY run)
USING (id) WHERE used IS NOT refs
"""


class StoredRun(msgspec.Struct, frozen=True, array_like=True):
    """What the results of one submission have in common."""

    kind: RunKind
    name: str
    owner: str
    owner_number: int | None
    """The number of its principal; None for work from before principals."""
    as_of: int
    """The revision at which it began to list its inputs."""
    updates: bool
    has_files: bool
    """Whether its items are paths in the file store."""
    script_sha256: str
    commit: str
    command: tuple[str, ...]


class StoredOrigin(msgspec.Struct, frozen=True, array_like=True):
    task: int
    task_name: str
    time_ms: int
    item: str | None
    input_version: int
    """0 if the item is no stored file, or its version is unknown."""
    recipe: bytes
    """A digest of the item's whole recipe; empty if that is unknown. No query returns it."""

    def is_of(self, item: str | None, recipe: bytes) -> bool:
        """Whether it is this item's result of this recipe. Items without input files have equal recipes."""
        return (self.item, self.recipe) == (item, recipe)


class Made(NamedTuple):
    run: StoredRun
    origin: StoredOrigin


_decode_run = msgspec.msgpack.Decoder(StoredRun).decode
_decode_origin = msgspec.msgpack.Decoder(StoredOrigin).decode


class OriginReader:
    """Finds origins, and decodes each run once."""

    def __init__(self, db: sqlite3.Connection) -> None:
        self._db = db
        self._runs: dict[int, StoredRun] = {}

    def find(self, file: int, content: int) -> Made | None:
        row = self._db.execute(_FIND, (content, file)).fetchone()
        if row is None:
            return None
        run, blob = row
        if run not in self._runs:
            [(stored,)] = self._db.execute("SELECT run FROM result_runs WHERE id = ?", (run,))
            self._runs[run] = _decode_run(stored)
        return Made(self._runs[run], _decode_origin(blob))


def add(db: sqlite3.Connection, file: int, content: int, run: int, made: Made, context: Context) -> None:
    """Record the origin of a file that the submission `run` has just copied out of a task's own folder."""
    [(references,)] = db.execute("SELECT refs FROM file_contents WHERE id = ?", (content,))
    is_new = references == 2 and not db.execute(_FIND, (content, ANY_FILE)).fetchone()
    subject = ANY_FILE if is_new else file
    _release(db, db.execute(_DROP_ONE, (content, subject)).fetchall(), context)
    if not db.execute(_REFER, (1, run)).rowcount:
        encoded_run = encode_compact(made.run)
        db.execute("INSERT INTO result_runs (id, refs, run) VALUES (?, 1, ?)", (run, encoded_run))
        context.counts[STATE_BYTES] += ROW_BYTES + len(encoded_run)
    encoded = encode_compact(made.origin)
    db.execute(_ADD, (content, subject, run, encoded))
    context.counts[STATE_BYTES] += ROW_BYTES + len(encoded)


def drop(db: sqlite3.Connection, content: int, context: Context) -> None:
    """Delete the origins of a content that no version uses any more."""
    if context.level >= RESULTS_SINCE:
        _release(db, db.execute(_DROP_ALL, (content,)).fetchall(), context)


def _release(db: sqlite3.Connection, dropped: list[tuple[int, int]], context: Context) -> None:
    """Account for deleted origins, and delete the runs that have none left."""
    for run, size_bytes in dropped:
        db.execute(_REFER, (-1, run))
        run_sizes = [size for (size,) in db.execute(_DROP_RUN, (run,))]
        context.counts[STATE_BYTES] -= sum(ROW_BYTES + size for size in (size_bytes, *run_sizes))


def origin_bytes(db: sqlite3.Connection) -> int:
    """Return how many bytes the origins add to the state size."""
    if enabled_level(db) < RESULTS_SINCE:
        return 0
    return int(db.execute(_BYTES, (ROW_BYTES,)).fetchone()[0])


def miscounted_runs(db: sqlite3.Connection) -> list[int]:
    """Return the runs whose stored number of origins is wrong."""
    if enabled_level(db) < RESULTS_SINCE:
        return []
    return [run for (run,) in db.execute(_MISCOUNTED)]
