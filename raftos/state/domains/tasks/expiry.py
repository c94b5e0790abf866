"""Decides when finished submissions are archived and deleted.

A day after its end, a submission is deleted, unless it is a job, has failed or keeps its logs. Those are
**archived** for the rest of a week: they give up their key, and a search by name omits them by default.
They are the first to go near a limit.

Submissions are archived in the order of their ends, and only once the others before them are deleted. So the
search continues at the last archived one, and ordinary tasks need no additional index.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable, Iterator
from typing import Annotated, ClassVar

from raftos.levels import ARCHIVE_SINCE
from raftos.state.command import Command, Ok, Result, described
from raftos.state.domain import Context
from raftos.state.domains.tasks.lifecycle import KEPT, StoredSubmission, decode_kept
from raftos.state.domains.tasks.naming import released_key
from raftos.state.domains.tasks.spec import (
    ARCHIVE_MS,
    KEEP_MS,
    KEEP_TASKS,
    LEAST_MS,
    MAX_BULK,
    MAX_KEPT,
    job_of,
)
from raftos.state.domains.tasks.types import Done, Trim
from raftos.state.limits import check_count
from raftos.state.tally import STATE_BYTES, enabled_level

TRIMMED_PER_ROUND = 4_000
TRIMMED_PER_COMMAND = 400

Finished = tuple[int, int]
"""A submission's id and end time."""

_OLD = "SELECT id, ended_ms FROM submissions WHERE ended_ms <= ? ORDER BY ended_ms LIMIT ?"
_OLDEST = """
SELECT id, ended_ms, count FROM submissions WHERE ended_ms <= ? AND key IS NULL ORDER BY ended_ms LIMIT ?
"""
_ARCHIVE = "submissions INDEXED BY submissions_archived WHERE archived"
_ARCHIVED = f"SELECT id, ended_ms, count FROM {_ARCHIVE} ORDER BY ended_ms LIMIT ?"
_UNARCHIVED = f"""
SELECT id, ended_ms, failed, kept FROM submissions
WHERE ended_ms BETWEEN ifnull((SELECT max(ended_ms) FROM {_ARCHIVE}), 0) AND ? AND archived IS NULL
ORDER BY ended_ms LIMIT ?
"""
_TALLY = "SELECT value, most FROM tallies WHERE name = ?"
_KEY = "SELECT key FROM submissions WHERE id = ? AND ended_ms = ?"
_MARK = "UPDATE submissions SET archived = 1, key = ? WHERE id = ?"


class Archive(Command, frozen=True, tag="tasks.archive"):
    """Free the keys and names of finished submissions. One whose end time has changed is skipped."""

    since: ClassVar[int] = ARCHIVE_SINCE
    internal: ClassVar[bool] = True

    submissions: Annotated[tuple[Finished, ...], described("Pairs of submission id and end time.")]

    def validate(self) -> None:
        check_count("submissions", len(self.submissions), 1, MAX_BULK)


def apply_archive(db: sqlite3.Connection, command: Archive, _context: Context) -> Result:
    """Mark finished submissions as archived, and free their idempotency keys."""
    for number, ended_ms in command.submissions:
        for (key,) in db.execute(_KEY, (number, ended_ms)).fetchall():
            db.execute(_MARK, (released_key(key, number), number))
    return Ok(Done([]))


def due(db: sqlite3.Connection, now_ms: int) -> list[Command]:
    """Return the commands that delete or archive the submissions that are too old or too many."""
    if enabled_level(db) < ARCHIVE_SINCE:
        return _trims(_ended_by(db, now_ms - KEEP_MS) or _surplus(db, now_ms))
    commands = _trims(_ended_by(db, now_ms - ARCHIVE_MS) or _archived_surplus(db))
    return commands + _after_a_day(db, now_ms) or _trims(_surplus(db, now_ms))


def _ended_by(db: sqlite3.Connection, time_ms: int) -> list[Finished]:
    """Return the oldest submissions that had ended by a cluster time."""
    return db.execute(_OLD, (time_ms, TRIMMED_PER_ROUND)).fetchall()


def _trims(old: list[Finished]) -> list[Command]:
    """Split submissions into `tasks.trim` commands."""
    return [Trim(tuple(old[at : at + TRIMMED_PER_COMMAND])) for at in range(0, len(old), TRIMMED_PER_COMMAND)]


def _after_a_day(db: sqlite3.Connection, now_ms: int) -> list[Command]:
    """Return the commands that delete or archive the submissions that ended over a day ago."""
    deleted: list[Finished] = []
    archived: list[Finished] = []
    for number, ended_ms, failed, blob in db.execute(_UNARCHIVED, (now_ms - KEEP_MS, TRIMMED_PER_ROUND)):
        if not _is_retained(decode_kept(blob), failed):
            deleted.append((number, ended_ms))
        elif not deleted:
            archived.append((number, ended_ms))
    return _trims(deleted) + ([Archive(tuple(archived[:MAX_BULK]))] if archived else [])


def _is_retained(kept: StoredSubmission, failed: int) -> bool:
    """Return whether a submission is archived after a day, instead of deleted."""
    can_be_retried = not (kept.service or kept.session)
    return kept.keeps_logs or (can_be_retried and (failed > 0 or job_of(kept.spec) is not None))


def _archived_surplus(db: sqlite3.Connection) -> list[Finished]:
    """Return the oldest archived submissions that must be deleted early.

    The archive must not use up a quota that suffices for a day's tasks.
    """
    count, max_count = db.execute(_TALLY, (KEPT,)).fetchone()
    size_bytes, max_bytes = db.execute(_TALLY, (STATE_BYTES,)).fetchone()
    excess = MAX_BULK if size_bytes > max_bytes // 2 else count - min(KEEP_TASKS, max_count // 10)
    return list(_first(db.execute(_ARCHIVED, (TRIMMED_PER_ROUND,)), excess)) if excess > 0 else []


def _surplus(db: sqlite3.Connection, now_ms: int) -> list[Finished]:
    """Return the oldest finished submissions without a key, while more than `KEEP_TASKS` are stored."""
    count, _ = db.execute(_TALLY, (KEPT,)).fetchone()
    if count <= KEEP_TASKS:
        return []
    least_ms = LEAST_MS if count < MAX_KEPT // 2 else LEAST_MS // 10
    return list(_first(db.execute(_OLDEST, (now_ms - least_ms, TRIMMED_PER_ROUND)), count - KEEP_TASKS))


def _first(rows: Iterable[tuple[int, int, int]], tasks: int) -> Iterator[Finished]:
    """The first submissions that have this many tasks together."""
    for number, ended_ms, count in rows:
        if tasks <= 0:
            return
        tasks -= count
        yield number, ended_ms
