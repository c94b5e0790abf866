"""The chat queries (rooms, history, read markers, search); also finds messages to delete or to index."""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing
from itertools import chain, islice
from typing import Any

import msgspec

from raftos.errors import NotFound
from raftos.levels import POLICIES_SINCE, ROOM_CHANGES_SINCE, ROOM_REVISIONS_SINCE
from raftos.state.clock import cluster_time_of, wall_of
from raftos.state.command import MAX_ROWS, Command
from raftos.state.domains.chat.apply import ROOM_BY_NAME, indexes, missing
from raftos.state.domains.chat.matching import Matcher
from raftos.state.domains.chat.types import (
    MAX_PAGE_BYTES,
    MAX_TRIM,
    MAX_TRIMS,
    Found,
    FoundPage,
    History,
    Index,
    Marker,
    Markers,
    Message,
    Messages,
    Readers,
    RoomInfo,
    RoomPage,
    Rooms,
    Search,
    Sweep,
    Trim,
)
from raftos.state.fulltext import MAX_STEPS, until
from raftos.state.limits import MAX_INTEGER
from raftos.state.search_index import Searcher
from raftos.state.search_query import parse_search
from raftos.state.tally import enabled_level

Visible = Callable[[str], bool]
"""A predicate that says whether the client may read the chat room with a given name."""


def _at(column: str) -> str:
    """Return SQL that formats a column of cluster times as wall-clock time, in RFC 3339."""
    return f"strftime('%Y-%m-%dT%H:%M:%fZ', ({wall_of(column)}) / 1000.0, 'unixepoch')"


_ROOMS = f"""
    SELECT room, trimmed + 1, last, archived, keep_messages, keep_ms, {_at("posted_ms")}
    FROM chat_rooms WHERE room > ? ORDER BY room
"""  # noqa: S608 - constants only
_COLUMNS = f"""
    sequence, sender, text, {_at("sent_ms")}, reply_to, {_at("edited_ms")}, {{login}},
    length(CAST(text AS BLOB))
"""
# Finds the last message sent before a time. In a room, cluster time never decreases and sequences have no
# gaps, so a binary search takes about twenty steps and needs no index on time.
_OLDER = """
    WITH RECURSIVE halves (number, low, high) AS (
        SELECT number, trimmed, last + 1 FROM chat_rooms WHERE room = :room UNION ALL
        SELECT number, iif(sent_ms < :since_ms, sequence, low), iif(sent_ms < :since_ms, high, sequence)
        FROM halves JOIN chat_messages ON room = number AND sequence = (low + high) / 2 WHERE high - low > 1
    ) SELECT max(low) FROM halves
"""
_HISTORY = f"""
    SELECT trimmed + 1, last, {{created}}, {_COLUMNS} FROM chat_rooms LEFT JOIN chat_messages
    ON chat_messages.room = number AND sequence > {{}} AND sequence < :before
    WHERE chat_rooms.room = :room ORDER BY sequence {{}} LIMIT :limit
"""  # noqa: S608 - constants only
_MARKERS = """
    SELECT last, reader, sequence, last - max(sequence, trimmed)
    FROM chat_rooms LEFT JOIN chat_markers ON chat_markers.room = number
    WHERE chat_rooms.room = ? ORDER BY reader
"""
_FOUND = f"""
    SELECT revision, chat_rooms.room, {_COLUMNS}
    FROM chat_messages JOIN chat_rooms ON number = chat_messages.room
    WHERE revision IN (SELECT value FROM json_each(?)) AND text <> '' ORDER BY revision {{order}}
"""  # noqa: S608 - constants only
_FILTERED = f"""
    SELECT revision, sender = ifnull(?, sender), {wall_of("sent_ms")} FROM chat_messages
    WHERE revision IN (SELECT value FROM json_each(?)) ORDER BY revision DESC
"""  # noqa: S608 - constants only
_POSTED = f"""
    SELECT {_COLUMNS} FROM chat_messages JOIN chat_rooms ON number = chat_messages.room
    WHERE revision = ? AND chat_rooms.room = ?
"""  # noqa: S608 - constants only
_REMAINING = "SELECT count(*) FROM (SELECT 1 FROM chat_messages WHERE room = ? LIMIT ?)"
_FULL = """
    SELECT room, trimmed, last - keep_messages FROM chat_rooms WHERE last - trimmed - keep_messages > 0
    ORDER BY last - trimmed - keep_messages DESC LIMIT ?
"""
_AGED = """
    SELECT room, trimmed, keep_ms FROM chat_rooms
    WHERE keep_ms IS NOT NULL AND last > trimmed AND oldest_ms + keep_ms <= ?
    ORDER BY oldest_ms + keep_ms LIMIT ?
"""


def list_rooms(db: sqlite3.Connection, query: Rooms, visible: Visible | None = None) -> RoomPage:
    with closing(db.execute(_ROOMS, (query.cursor or "",))) as rooms:
        rows = list(islice((row for row in rooms if visible is None or visible(row[0])), query.limit + 1))
    items = [
        RoomInfo(room, first, last, bool(archived), *rest)
        for room, first, last, archived, *rest in rows[: query.limit]
    ]
    return RoomPage(items, items[-1].room if len(rows) > query.limit else None)


def history(db: sqlite3.Connection, query: History) -> Messages:
    """Return a page of a room's messages. Raises NotFound."""
    limit = query.limit if query.last is None else query.last
    before = MAX_INTEGER if query.before is None else query.before
    conditions = msgspec.structs.asdict(query) | {"before": before, "limit": limit + 1}
    after = ":since"
    if query.since_ms is not None:
        after = f"max(:since, ({_OLDER}))"
        conditions["since_ms"] = cluster_time_of(db, query.since_ms)
    order = "ASC" if query.last is None else "DESC"
    created = "created_revision" if enabled_level(db) >= ROOM_REVISIONS_SINCE else "0"
    rows = db.execute(_HISTORY.format(after, order, created=created, login=_login_column(db)), conditions)
    row = rows.fetchone()
    if row is None:
        raise NotFound(missing(query.room).message)
    first, last, created_revision, sequence, *_ = row
    kept = [] if sequence is None else until(MAX_PAGE_BYTES, chain([row], islice(rows, limit - 1)))
    items = [Message(**_fields(each[3:])) for each in kept]
    more = rows.fetchone() is not None
    return Messages(
        room=query.room,
        items=items if query.last is None else items[::-1],
        more=more,
        first=first,
        last=last,
        created_revision=created_revision,
    )


def message_of(db: sqlite3.Connection, posted: Mapping[str, Any], revision: int) -> bytes | None:
    """Return the current form of the message that was posted at `revision`, as JSON; None if it is gone."""
    row = db.execute(_POSTED.format(login=_login_column(db)), (revision, posted["room"])).fetchone()
    return None if row is None else msgspec.json.encode(Message(**_fields(row)))


def _login_column(db: sqlite3.Connection) -> str:
    """Return the SQL expression for a message's verified login: NULL before that column exists."""
    return "login" if enabled_level(db) >= POLICIES_SINCE else "NULL"


def _fields(columns: Sequence[Any]) -> dict[str, Any]:
    """Convert a message's row, in the order of `_COLUMNS`, to keyword arguments for `Message`."""
    names = ("sequence", "sender", "text", "sent_at", "reply_to", "edited_at", "login")
    _, _, text, *_ = columns
    return dict(zip(names, columns, strict=False), redacted=not text)


def markers(db: sqlite3.Connection, query: Markers) -> Readers:
    """Return a room's read markers, with their counts of unread messages. Raises NotFound."""
    rows = db.execute(_MARKERS, (query.room,)).fetchall()
    if not rows:
        raise NotFound(missing(query.room).message)
    items = [Marker(reader, sequence, unread) for _, reader, sequence, unread in rows if reader is not None]
    last, *_ = rows[0]
    return Readers(query.room, items, last)


def search(
    db: sqlite3.Connection, query: Search, visible: Visible | None = None, *, searcher: Searcher
) -> FoundPage:
    """Return a page of the messages that match a search, newest first, from the rooms that are `visible`."""
    number: int | list[int] | None = None
    if query.room is not None:
        room = db.execute(ROOM_BY_NAME, (query.room,)).fetchone()
        if room is None:
            raise NotFound(missing(query.room).message)
        number, *_ = room
    elif visible is not None:
        number = [each for each, name in db.execute("SELECT number, room FROM chat_rooms") if visible(name)]
        if not number:
            return FoundPage([], more=False)
    skipped = _deleted_rooms(db) if number is None else ()
    parsed = parse_search(query.text, number, skipped=skipped)
    find = Matcher(db, searcher, parsed, number if isinstance(number, int) else None).find
    before = query.cursor or MAX_INTEGER
    if query.sender or query.since_ms or query.until_ms is not msgspec.UNSET:
        found = list(islice(_filtered(db, query, find, before), query.limit + 1))
    else:
        found = find(query.limit + 1, before)
    kept, is_cut = found_messages(db, found[: query.limit], order="DESC")
    items = [item for _, item in kept]
    if is_cut:
        return FoundPage(items, more=True, cursor=kept[-1][0])
    more = len(found) > query.limit
    return FoundPage(items, more, found[query.limit - 1] if more else None)


def _filtered(
    db: sqlite3.Connection, query: Search, find: Callable[[int, int], list[int]], before: int
) -> Iterator[int]:
    """Yield the revisions of the matches that have the search's sender and time, newest first."""
    until_ms = MAX_INTEGER if query.until_ms is msgspec.UNSET else query.until_ms
    while candidates := find(MAX_ROWS, before):
        rows = db.execute(_FILTERED, (query.sender or None, str(candidates))).fetchall()
        for revision, is_of_sender, sent_ms in rows:
            if sent_ms < (query.since_ms or 0):
                return
            if is_of_sender and sent_ms < until_ms:
                yield revision
        before = candidates[-1]


def found_messages(
    db: sqlite3.Connection, revisions: list[int], *, order: str
) -> tuple[list[tuple[int, Found]], bool]:
    """Return the messages of these revisions that fit into a page, and whether any is left out for that.

    A message that was redacted since it was found is omitted, and an edited one has its new text.
    """
    rows = db.execute(_FOUND.format(login=_login_column(db), order=order), (str(revisions),))
    kept = until(MAX_PAGE_BYTES, rows)
    items = [(revision, Found(**_fields(columns), room=room)) for revision, room, *columns in kept]
    return items, rows.fetchone() is not None


def _deleted_rooms(db: sqlite3.Connection) -> list[int]:
    """Return the numbers of deleted rooms that still have messages."""
    if enabled_level(db) < ROOM_CHANGES_SINCE:
        return []
    return [number for (number,) in db.execute("SELECT number FROM chat_deleted ORDER BY number")]


def due(db: sqlite3.Connection, now_ms: int) -> list[Command]:
    """Return the commands that enforce retention, remove deleted rooms' messages and index new ones."""
    current = indexes(enabled_level(db))[:1]
    steps = [Index(after, through) for index in current for after, through in index.steps(db)]
    return [*islice(_trims(db, now_ms), MAX_TRIMS), *islice(_sweeps(db), MAX_STEPS), *steps]


def _sweeps(db: sqlite3.Connection) -> Iterator[Command]:
    """Yield the commands that remove the remaining messages of deleted rooms."""
    for number in _deleted_rooms(db):
        (count,) = db.execute(_REMAINING, (number, MAX_STEPS * MAX_TRIM)).fetchone()
        yield from [Sweep(number)] * max(1, -(-count // MAX_TRIM))


def _trims(db: sqlite3.Connection, now_ms: int) -> Iterator[Command]:
    """Yield the commands that trim the rooms that have too many or too old messages."""
    for room, trimmed, through in db.execute(_FULL, (MAX_TRIMS,)):
        yield from _trims_of(room, trimmed, through)
    for room, trimmed, keep_ms in db.execute(_AGED, (now_ms, MAX_TRIMS)):
        (through,) = db.execute(_OLDER, {"room": room, "since_ms": now_ms - keep_ms + 1}).fetchone()
        yield from _trims_of(room, trimmed, through)


def _trims_of(room: str, trimmed: int, through: int) -> Iterator[Command]:
    """Yield the commands that delete a room's messages after `trimmed`, up to `through`, in batches."""
    for first in range(trimmed, through, MAX_TRIM)[:MAX_STEPS]:
        yield Trim(room, min(first + MAX_TRIM, through) + 1)


def posted_revision(db: sqlite3.Connection, room: str, sequence: int) -> int | None:
    """Return the revision at which a message was posted, or None if it does not exist."""
    row = db.execute(
        "SELECT revision FROM chat_rooms JOIN chat_messages ON chat_messages.room = number "
        "WHERE chat_rooms.room = ? AND sequence = ?",
        (room, sequence),
    ).fetchone()
    return row[0] if row else None
