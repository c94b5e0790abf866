"""The chat domain's definition: the schema and invariants of rooms, messages and read markers."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator

from raftos.levels import ROOM_CHANGES_SINCE, SEARCH_TERMS_SINCE, SPELLINGS_SINCE
from raftos.state.domain import Domain
from raftos.state.domains.chat.apply import (
    FULL_TEXT,
    SPELLINGS,
    TERMS,
    apply_archive,
    apply_create,
    apply_delete,
    apply_edit,
    apply_index,
    apply_mark,
    apply_post,
    apply_post_many,
    apply_redact,
    apply_set_retention,
    apply_sweep,
    apply_trim,
    buffer_post,
    indexes,
)
from raftos.state.domains.chat.queries import due, history, list_rooms, markers, message_of, search
from raftos.state.domains.chat.types import (
    ANSWERS,
    MAX_ROOMS,
    ROOMS,
    Archive,
    Create,
    Delete,
    Edit,
    History,
    Index,
    Mark,
    MarkerMoved,
    Markers,
    Mentions,
    MessageEdited,
    MessagePosted,
    MessageRedacted,
    Post,
    PostMany,
    Redact,
    Reopen,
    RetentionChanged,
    RoomArchived,
    RoomCreated,
    RoomDeleted,
    RoomReopened,
    Rooms,
    RoomTrimmed,
    Search,
    SetRetention,
    Sweep,
    Trim,
    Unread,
)
from raftos.state.domains.chat.unread import count_unread, list_mentions
from raftos.state.tally import ROW_BYTES, Tally, enabled_level

SCHEMA = """
CREATE TABLE IF NOT EXISTS chat_rooms (
    number INTEGER PRIMARY KEY,
    room TEXT NOT NULL UNIQUE,
    last INTEGER NOT NULL,
    trimmed INTEGER NOT NULL,
    oldest_ms INTEGER NOT NULL,
    posted_ms INTEGER,
    archived INTEGER NOT NULL,
    keep_messages INTEGER,
    keep_ms INTEGER
) STRICT;
CREATE INDEX IF NOT EXISTS chat_full ON chat_rooms (last - trimmed - keep_messages)
    WHERE last - trimmed - keep_messages > 0;
CREATE INDEX IF NOT EXISTS chat_aging ON chat_rooms (oldest_ms + keep_ms)
    WHERE keep_ms IS NOT NULL AND last > trimmed;
CREATE TABLE IF NOT EXISTS chat_messages (
    revision INTEGER PRIMARY KEY,
    room INTEGER NOT NULL,
    sequence INTEGER NOT NULL,
    sender TEXT NOT NULL,
    sent_ms INTEGER NOT NULL,
    reply_to INTEGER,
    edited_ms INTEGER,
    text TEXT NOT NULL,
    UNIQUE (room, sequence)
) STRICT;
CREATE TABLE IF NOT EXISTS chat_markers (
    room INTEGER NOT NULL,
    reader TEXT NOT NULL,
    sequence INTEGER NOT NULL,
    PRIMARY KEY (room, reader)
) STRICT, WITHOUT ROWID;
"""

_KEPT_BYTES = f"""
    SELECT ifnull(sum({ROW_BYTES} + length(CAST(kept AS BLOB))), 0) FROM (
        SELECT room AS kept FROM chat_rooms UNION ALL SELECT sender || text FROM chat_messages
        UNION ALL SELECT reader FROM chat_markers
    )
"""  # noqa: S608 - constants only
_VIOLATIONS = {
    "rooms have a sequence range that does not match their messages": """
        SELECT count(*) FROM (
            SELECT trimmed + 1 AS first, last, oldest_ms, count(sequence) AS held, min(sequence) AS least,
            max(sequence) AS most, min(sent_ms) AS sent_ms
            FROM chat_rooms LEFT JOIN chat_messages ON chat_messages.room = number GROUP BY number
        ) WHERE held <> last - first + 1 OR held AND (first, last, oldest_ms) <> (least, most, sent_ms)
    """,
    "messages belong to no room": """
        SELECT count(*) FROM chat_messages WHERE room NOT IN (SELECT number FROM chat_rooms {deleted})
    """,
    "messages are older than their predecessor": """
        SELECT count(*) FROM chat_messages AS later JOIN chat_messages AS earlier
        ON earlier.room = later.room AND earlier.sequence = later.sequence - 1
        WHERE earlier.sent_ms > later.sent_ms OR earlier.revision >= later.revision
    """,
    "markers are beyond the last message": """
        SELECT count(*) FROM chat_markers LEFT JOIN chat_rooms ON number = chat_markers.room
        WHERE sequence NOT BETWEEN 1 AND ifnull(last, 0)
    """,
    "rooms are miscounted in the tally": """
        SELECT abs(count(*) - (SELECT value FROM tallies WHERE name = 'chat.rooms')) FROM chat_rooms
    """,
}


def kept_bytes(db: sqlite3.Connection) -> int:
    """Compute how much rooms, messages and read markers count towards `state.bytes`."""
    (size_bytes,) = db.execute(_KEPT_BYTES).fetchone()
    return int(size_bytes)


def check(db: sqlite3.Connection) -> Iterator[str]:
    """Yield a message for each violated invariant of the chat tables and their search indexes."""
    level = enabled_level(db)
    deleted = "UNION ALL SELECT number FROM chat_deleted" if level >= ROOM_CHANGES_SINCE else ""
    for message, statement in _VIOLATIONS.items():
        (count,) = db.execute(statement.format(deleted=deleted)).fetchone()
        if count:
            yield f"{count} {message}"
    for index in indexes(level):
        yield from index.check(db)


DOMAIN = Domain(
    name="chat",
    schema=SCHEMA + FULL_TEXT.schema,
    commands={
        Create: apply_create,
        Archive: apply_archive,
        Reopen: apply_archive,
        SetRetention: apply_set_retention,
        Delete: apply_delete,
        Sweep: apply_sweep,
        Post: apply_post,
        PostMany: apply_post_many,
        Edit: apply_edit,
        Redact: apply_redact,
        Mark: apply_mark,
        Trim: apply_trim,
        Index: apply_index,
    },
    buffered={apply_post: buffer_post},
    queries={
        Rooms: list_rooms,
        History: history,
        Markers: markers,
        Search: search,
        Unread: count_unread,
        Mentions: list_mentions,
    },
    answers=ANSWERS,
    events=(
        RoomCreated,
        RoomArchived,
        RoomReopened,
        RetentionChanged,
        RoomDeleted,
        RoomTrimmed,
        MessagePosted,
        MessageEdited,
        MessageRedacted,
        MarkerMoved,
    ),
    contents={MessagePosted: message_of},
    tallies={
        ROOMS: Tally(MAX_ROOMS),
        FULL_TEXT.tally: Tally(),
        TERMS.tally: Tally(since=SEARCH_TERMS_SINCE),
        SPELLINGS.tally: Tally(since=SPELLINGS_SINCE),
    },
    grows={Create: lambda _: True, Post: lambda _: True, PostMany: lambda _: True},
    due=due,
    kept_bytes=kept_bytes,
    check=check,
)
