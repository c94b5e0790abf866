"""Counts and lists what a reader has missed.

Nothing is stored for a mention. A partial index holds the messages that have an `@` or are redacted, so the
results follow edits, redactions and retention, and other messages cost nothing.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from contextlib import closing
from itertools import islice

from raftos.common.mentions import mention_pattern
from raftos.errors import NotFound
from raftos.state.domains.chat.apply import ROOM_BY_NAME, missing
from raftos.state.domains.chat.queries import Visible, found_messages
from raftos.state.domains.chat.types import FoundPage, Mentions, RoomUnread, Unread, UnreadRooms

_NOTABLE = """
FROM chat_messages INDEXED BY chat_notable
WHERE (instr(text, '@') > 0 OR text = '') AND room = :room AND sequence > :after
"""
_REDACTED = f"SELECT count(*) {_NOTABLE} AND text = ''"
_CANDIDATES = f"""
SELECT revision, sequence, text {_NOTABLE} AND sender <> :name AND instr(lower(text), lower('@' || :name))
ORDER BY sequence
"""
_ROOMS = """
SELECT number, chat_rooms.room, last, max(trimmed, ifnull(sequence, 0)) FROM chat_rooms
LEFT JOIN chat_markers ON chat_markers.room = number AND reader = ?
WHERE last > max(trimmed, ifnull(sequence, 0)) ORDER BY chat_rooms.room
"""


def _mentions(db: sqlite3.Connection, room: int, after: int, name: str) -> Iterator[tuple[int, int]]:
    """Yield the revision and sequence of each later message in which another sender mentions `name`."""
    pattern = mention_pattern(name)
    with closing(db.execute(_CANDIDATES, {"room": room, "after": after, "name": name})) as rows:
        yield from ((revision, sequence) for revision, sequence, text in rows if pattern.search(text))


def count_unread(db: sqlite3.Connection, query: Unread, visible: Visible | None = None) -> UnreadRooms:
    """Return the rooms that are `visible` and have unread messages, by name."""
    items = []
    for number, room, last, read in db.execute(_ROOMS, (query.reader,)).fetchall():
        if visible is not None and not visible(room):
            continue
        [(redacted,)] = db.execute(_REDACTED, {"room": number, "after": read})
        mentions = sum(1 for _ in _mentions(db, number, read, query.reader))
        if last - read > redacted:
            items.append(RoomUnread(room, read=read, unread=last - read - redacted, mentions=mentions))
    return UnreadRooms(items)


def list_mentions(db: sqlite3.Connection, query: Mentions) -> FoundPage:
    """Return a page of the messages that mention a name, oldest first. Raises NotFound."""
    room = db.execute(ROOM_BY_NAME, (query.room,)).fetchone()
    if room is None:
        raise NotFound(missing(query.room).message)
    found = list(islice(_mentions(db, room[0], query.since, query.name), query.limit + 1))
    items, is_cut = found_messages(db, [revision for revision, _ in found[: query.limit]], order="ASC")
    more = is_cut or len(found) > query.limit
    return FoundPage([item for _, item in items], more, items[-1][1].sequence if more and items else None)
