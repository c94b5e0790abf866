"""Counts and lists what a reader has missed.

Nothing is stored for a posted mention. A partial index holds the messages that have an `@` or are redacted,
so the results follow edits, redactions and retention, and other messages cost nothing.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from contextlib import closing
from itertools import islice

from raftos.common.mentions import mention_pattern
from raftos.errors import NotFound
from raftos.levels import EDITED_MENTIONS_SINCE
from raftos.state.domains.chat.apply import ROOM_BY_NAME, missing
from raftos.state.domains.chat.edited_mentions import edits_of
from raftos.state.domains.chat.queries import Visible, found_messages
from raftos.state.domains.chat.types import FoundPage, Mentions, RoomUnread, Unread, UnreadRooms
from raftos.state.tally import enabled_level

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
WHERE last > max(trimmed, ifnull(sequence, 0)) {} ORDER BY chat_rooms.room
"""
_EDITED_TEXT = "SELECT text FROM chat_messages WHERE room = ? AND sequence = ? AND sender <> ?"
_REVISION = "SELECT revision FROM machine"
"""The cluster's, because that of the newest message would reveal activity in hidden rooms."""


def _mentions(db: sqlite3.Connection, room: int, after: int, name: str) -> Iterator[tuple[int, int]]:
    """Yield the revision and sequence of each later message in which another sender mentions `name`."""
    pattern = mention_pattern(name)
    with closing(db.execute(_CANDIDATES, {"room": room, "after": after, "name": name})) as rows:
        yield from ((revision, sequence) for revision, sequence, text in rows if pattern.search(text))


def _edited(db: sqlite3.Connection, room: int, name: str) -> Iterator[int]:
    """Yield the sequence of each message that got a mention after it was read, and still has it."""
    for sequence in sorted(edits_of(db, room, name)):
        row = db.execute(_EDITED_TEXT, (room, sequence, name)).fetchone()
        if row and mention_pattern(name).search(row[0]):
            yield sequence


def count_unread(db: sqlite3.Connection, query: Unread, visible: Visible | None = None) -> UnreadRooms:
    """Return the rooms that are `visible` and have unread messages, by name."""
    items = []
    has_edits = enabled_level(db) >= EDITED_MENTIONS_SINCE
    revision = db.execute(_REVISION).fetchone()[0] if has_edits else 0
    rooms = _ROOMS.format("OR edited IS NOT NULL" if has_edits else "")
    for number, room, last, read in db.execute(rooms, (query.reader,)).fetchall():
        if visible is not None and not visible(room):
            continue
        [(redacted,)] = db.execute(_REDACTED, {"room": number, "after": read})
        edited = tuple(_edited(db, number, query.reader)) if has_edits else ()
        mentions = len(edited) + sum(1 for _ in _mentions(db, number, read, query.reader))
        unread = len(edited) + last - read - redacted
        if unread:
            items.append(
                RoomUnread(
                    room, read=read, unread=unread, mentions=mentions, edited=edited, revision=revision
                )
            )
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
