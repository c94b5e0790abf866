"""Reads the texts of messages in batches, and compares a segment of the search index with them.

A batch is one row of JSON, because a thread waits for the GIL after each row that SQLite returns.
"""

from __future__ import annotations

import json
import sqlite3
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from raftos.state.fulltext import Row
from raftos.state.limits import MAX_INTEGER
from raftos.state.search_index import Segment
from raftos.state.tally import EVENTS_RESUMED, ROW_BYTES

BATCH_BYTES = 128 * 1024
"""Small enough to decode and fold in milliseconds."""
MAX_BATCH_BYTES = 4 * BATCH_BYTES
"""A batch with unexpectedly long messages is read again with fewer rows, because decoding holds the GIL."""
FIRST_BATCH_ROWS = 32
MAX_BATCH_ROWS = 500
FILTER_WORDS = 2
"""How many words SQLite looks for in a text. More would exclude few further texts."""

_BATCH = """
    SELECT count(*), min(revision), min(sequence), total(size) FILTER (WHERE revision > :after),
    count(*) FILTER (WHERE revision > :after),
    CASE WHEN count(*) = 1 OR total(size) FILTER (WHERE revision > :after) <= :max_bytes THEN
        json_group_array(json_array(revision, room, text)) FILTER (
            WHERE revision > :after AND size AND ({contains} OR length(text) < size)
        )
    END
    FROM (
        SELECT revision, room, sequence, text, length(CAST(text AS BLOB)) AS size FROM chat_messages
        WHERE {selection} DESC LIMIT :rows
    )
"""
_OF_ALL = "revision > :after AND revision < :before ORDER BY revision"
_OF_ROOM = "room = :room AND sequence < :sequence AND +revision < :before ORDER BY sequence"
_OF_LIST = "revision IN (SELECT value FROM json_each(:only)) AND revision < :before ORDER BY revision"
_HISTORY = """
    SELECT cluster_id || ' ' || ifnull((SELECT value FROM tallies WHERE name = ?), 0), revision FROM machine
"""
_CHANGED = """
    SELECT json_group_array(revision) FROM chat_messages INDEXED BY chat_changed
    WHERE changed > ? AND revision > ? AND revision <= ?
"""
_EXISTING = """
    SELECT json_group_array(revision) FROM chat_messages WHERE revision IN (SELECT value FROM json_each(?))
"""


class Batch(NamedTuple):
    rows: list[Row]
    oldest: int
    """The lowest revision that was read, also if its message is not in `rows`."""
    size_bytes: int
    """The size of all messages that were read."""


def read_texts(
    db: sqlite3.Connection,
    after: int,
    before: int,
    *,
    room: int | None = None,
    only: Sequence[int] | None = None,
    words: Sequence[str] = (),
) -> Iterator[Batch]:
    """Yield the messages between two revisions, the newest batch first, without redacted ones.

    They are those of `room`, or those with the revisions `only`. An ASCII text may be left out if it lacks
    one of the lower-case, alphanumeric `words`.
    """
    longest = sorted(words, key=len, reverse=True)[:FILTER_WORDS]
    patterns = {f"word{number}": f"%{word}%" for number, word in enumerate(longest)}
    contains = " AND ".join(f"text LIKE :{name}" for name in patterns) or "TRUE"
    selection = _OF_ALL if room is None else _OF_ROOM
    if only is not None:
        selection = _OF_LIST
    statement = _BATCH.format(contains=contains, selection=selection)
    constants = {"after": after, "room": room, "only": json.dumps(only), "max_bytes": MAX_BATCH_BYTES}
    sequence = MAX_INTEGER
    rows = FIRST_BATCH_ROWS
    while True:
        position = {"before": before, "sequence": sequence, "rows": rows}
        count, oldest, oldest_sequence, text_bytes, in_range, texts = db.execute(
            statement, constants | patterns | position
        ).fetchone()
        if not in_range:
            return
        size_bytes = int(text_bytes) + in_range * ROW_BYTES
        if texts is None:
            rows = max(1, in_range * BATCH_BYTES // size_bytes)
            continue
        yield Batch(list(map(tuple, json.loads(texts))), oldest, size_bytes)
        if count < rows or in_range < count:
            return
        before = oldest
        sequence = oldest_sequence
        rows = max(1, min(4 * rows, rows * BATCH_BYTES // size_bytes, MAX_BATCH_ROWS))


def position_of(db: sqlite3.Connection) -> tuple[str, int]:
    """Return the state's `Coverage.history` and its revision."""
    history, revision = db.execute(_HISTORY, (EVENTS_RESUMED,)).fetchone()
    return history, revision


def changed_in(db: sqlite3.Connection, segment: Segment) -> list[int]:
    """Return the revisions of a segment's messages that were edited or redacted since it was written."""
    bounds = (segment.checked_revision, segment.coverage.after, segment.coverage.through)
    revisions: list[int] = json.loads(db.execute(_CHANGED, bounds).fetchone()[0])
    return revisions


def existing(db: sqlite3.Connection, revisions: list[int]) -> set[int]:
    """Return those revisions whose messages have not been deleted."""
    return set(json.loads(db.execute(_EXISTING, (json.dumps(revisions),)).fetchone()[0]))
