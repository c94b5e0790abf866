"""Applies the chat commands to SQLite. Each function validates its command fully before it writes."""

from __future__ import annotations

import sqlite3
from itertools import takewhile
from typing import Any, NamedTuple

from raftos.levels import (
    EDITED_MENTIONS_SINCE,
    LOCAL_INDEX_SINCE,
    POLICIES_SINCE,
    ROOM_CHANGES_SINCE,
    ROOM_REVISIONS_SINCE,
    SEARCH_TERMS_SINCE,
    SPELLINGS_SINCE,
)
from raftos.state.command import Ok, Rejected, Result
from raftos.state.compat.messages import reworded
from raftos.state.domain import Context
from raftos.state.domains.chat.edited_mentions import edits_after_mark, edits_of, record_edit, store_edits
from raftos.state.domains.chat.types import (
    MAX_READERS,
    MAX_TRIM,
    ROOMS,
    Archive,
    Create,
    Delete,
    Edit,
    Index,
    Indexed,
    Mark,
    Marked,
    MarkerMoved,
    MessageEdited,
    MessagePosted,
    MessageRedacted,
    Post,
    Posted,
    PostMany,
    Redact,
    Reopen,
    RetentionChanged,
    RoomArchived,
    RoomChanged,
    RoomCreated,
    RoomDeleted,
    RoomReopened,
    RoomTrimmed,
    SetRetention,
    Sweep,
    Swept,
    Trim,
    Trimmed,
)
from raftos.state.fulltext import STEP_BYTES, FoldedText, FullText, until
from raftos.state.limits import MAX_INTEGER, shown
from raftos.state.row_buffer import RowBuffer
from raftos.state.tally import ROW_BYTES, STATE_BYTES

_TEXTS = "SELECT revision AS id, room AS part, sequence AS place, text FROM chat_messages WHERE text <> ''"
FULL_TEXT = FullText("chat_search", _TEXTS, tally="chat.indexed")
TERMS = FoldedText("chat_terms", _TEXTS, tally="chat.terms")
SPELLINGS = FoldedText("chat_spellings", _TEXTS, tally="chat.spellings", has_spellings=True)
"""Each index replaces the earlier ones, which are kept current until it has caught up, and then emptied."""
ROOM_BY_NAME = "SELECT number, last, trimmed, archived, keep_messages, keep_ms FROM chat_rooms WHERE room = ?"

_CREATE = """
    INSERT INTO chat_rooms (number, room, last, trimmed, oldest_ms, archived, keep_messages, keep_ms)
    VALUES (?, ?, 0, 0, 0, FALSE, ?, ?)
"""
_SET_CREATED = "UPDATE chat_rooms SET created_revision = ? WHERE number = ?"
_LAST_NUMBER = """
    SELECT max(
        ifnull((SELECT max(number) FROM chat_rooms), 0), ifnull((SELECT max(number) FROM chat_deleted), 0)
    )
"""
_RETAIN = "UPDATE chat_rooms SET keep_messages = ?, keep_ms = ? WHERE room = ?"
_MARKER_BYTES = "SELECT count(*), total(length(CAST(reader AS BLOB))) FROM chat_markers WHERE room = ?"
_ARCHIVE = "UPDATE chat_rooms SET archived = ? WHERE room = ?"
# Allocates the next sequence number, if the room accepts the message. The SQL function `noted` passes the
# room's number and, in the low 40 bits, the sequence back to Python; a separate SELECT would make a post 50 %
# slower.
_NEXT = """
    UPDATE chat_rooms SET last = ifnull(noted(number << 40 | last + 1), last + 1),
    posted_ms = ?2, oldest_ms = iif(last = trimmed, ?2, oldest_ms)
    WHERE room = ?1 AND NOT archived AND last >= ?3
"""
_SET_LAST = "UPDATE chat_rooms SET last = ?2, posted_ms = ?3 WHERE number = ?1"
_POST = """
INSERT INTO chat_messages (revision, room, sequence, sender, sent_ms, reply_to, edited_ms, text)
VALUES (?, ?, ?, ?, ?, ?, NULL, ?)
"""
_POST_WITH_LOGIN = """
INSERT INTO chat_messages (revision, room, sequence, sender, sent_ms, reply_to, edited_ms, text, login)
VALUES (?, ?, ?, ?, ?, ?, NULL, ?, ?)
"""
_SET_LOGIN = "UPDATE chat_messages SET login = ? WHERE revision = ?"
_MESSAGE = """
    SELECT revision, sender, text, archived
    FROM chat_rooms LEFT JOIN chat_messages ON chat_messages.room = number AND sequence = ?
    WHERE chat_rooms.room = ?
"""
_CHANGE = "UPDATE chat_messages SET text = ?, edited_ms = ifnull(?, edited_ms) WHERE revision = ?"
_SET_CHANGED = "UPDATE chat_messages SET changed = ? WHERE revision = ?"
_READ = "SELECT sequence FROM chat_markers WHERE room = ? AND reader = ?"
_CREATED = "SELECT created_revision FROM chat_rooms WHERE number = ?"
_READERS = "SELECT count(*) FROM chat_markers WHERE room = ?"
_MARK = "INSERT OR REPLACE INTO chat_markers (room, reader, sequence) VALUES (?, ?, ?)"
_UNMARK = "DELETE FROM chat_markers WHERE room = ? AND reader = ?"
_OLDEST = """
    SELECT sequence, sent_ms, revision, length(CAST(sender AS BLOB)), length(CAST(text AS BLOB))
    FROM chat_messages WHERE room = ? AND sequence < ? ORDER BY sequence LIMIT ?
"""
_DELETE = "DELETE FROM chat_messages WHERE room = ? AND sequence <= ?"
_TRIM = """
    UPDATE chat_rooms SET trimmed = ?2, oldest_ms = ifnull(
        (SELECT sent_ms FROM chat_messages WHERE room = ?1 AND sequence = ?2 + 1), oldest_ms
    ) WHERE number = ?1
"""


def missing(room: str) -> Rejected:
    """Return the rejection for a room that does not exist."""
    return Rejected("not_found", f"there is no room {shown(room)}; create it, or look at the list of rooms")


def indexes(level: int) -> tuple[FullText, ...]:
    """Return the search indexes that the state holds at a feature level, the current one first."""
    if level >= LOCAL_INDEX_SINCE:
        return ()
    if level >= SPELLINGS_SINCE:
        return SPELLINGS, TERMS, FULL_TEXT
    return (TERMS, FULL_TEXT) if level >= SEARCH_TERMS_SINCE else (FULL_TEXT,)


def _is_full(context: Context) -> bool:
    """Whether the state has reached its size quota."""
    return context.counts[STATE_BYTES] >= context.most[STATE_BYTES]


def apply_create(db: sqlite3.Connection, command: Create, context: Context) -> Result:
    if db.execute(ROOM_BY_NAME, (command.room,)).fetchone():
        return Rejected("conflict", "there is a room of this name; use it, or choose another name")
    number = context.counts[ROOMS] + 1
    if number > context.most[ROOMS]:
        return Rejected(
            "limit_reached",
            reworded(
                "room_limit",
                "the limit of {count} rooms is reached; use an existing room, or raise the quota "
                "`chat.rooms`",
                count=number - 1,
            ),
        )
    if context.level >= ROOM_CHANGES_SINCE:
        number = db.execute(_LAST_NUMBER).fetchone()[0] + 1
    context.run(_CREATE, (number, command.room, command.keep_messages, command.keep_ms))
    context.counts[ROOMS] += 1
    context.counts[STATE_BYTES] += ROW_BYTES + len(command.room.encode())
    context.emit(RoomCreated(command.room))
    if context.level >= ROOM_REVISIONS_SINCE:
        context.run(_SET_CREATED, (context.revision, number))
    return Ok(RoomChanged(command.room, context.revision))


def apply_archive(db: sqlite3.Connection, command: Archive | Reopen, context: Context) -> Result:
    """Archive or reopen a room."""
    room = db.execute(ROOM_BY_NAME, (command.room,)).fetchone()
    if room is None:
        return missing(command.room)
    _, _, _, archived, _, _ = room
    if archived == isinstance(command, Archive):
        return Rejected(
            "conflict", "the room is archived already" if archived else "the room is open already"
        )
    context.run(_ARCHIVE, (not archived, command.room))
    context.emit(RoomReopened(command.room) if archived else RoomArchived(command.room))
    return Ok(RoomChanged(command.room, context.revision))


def apply_set_retention(db: sqlite3.Connection, command: SetRetention, context: Context) -> Result:
    if db.execute(ROOM_BY_NAME, (command.room,)).fetchone() is None:
        return missing(command.room)
    context.run(_RETAIN, (command.keep_messages, command.keep_ms, command.room))
    context.emit(RetentionChanged(command.room))
    return Ok(RoomChanged(command.room, context.revision))


def apply_delete(db: sqlite3.Connection, command: Delete, context: Context) -> Result:
    room = db.execute(ROOM_BY_NAME, (command.room,)).fetchone()
    if room is None:
        return missing(command.room)
    number, *_ = room
    markers, reader_bytes = db.execute(_MARKER_BYTES, (number,)).fetchone()
    context.run("DELETE FROM chat_markers WHERE room = ?", (number,))
    context.run("DELETE FROM chat_rooms WHERE number = ?", (number,))
    context.run("INSERT INTO chat_deleted (number) VALUES (?)", (number,))
    context.counts[ROOMS] -= 1
    context.counts[STATE_BYTES] -= (markers + 1) * ROW_BYTES + int(reader_bytes) + len(command.room.encode())
    context.emit(RoomDeleted(command.room))
    return Ok(RoomChanged(command.room, context.revision))


def apply_post(db: sqlite3.Connection, command: Post, context: Context) -> Result:
    room = command.room
    sender = command.sender
    text = command.text
    reply_to = command.reply_to
    context.run(_NEXT, (room, context.time_ms, reply_to or 0))
    if not context.noted:
        return _post_rejection(db, command)
    noted = context.noted.pop()
    number = noted >> 40
    sequence = noted & 0xFF_FFFF_FFFF
    row = (context.revision, number, sequence, sender, context.time_ms, reply_to, text)
    if context.level >= POLICIES_SINCE:
        context.run(_POST_WITH_LOGIN, (*row, command.login or None))
    else:
        context.run(_POST, row)
    context.counts[STATE_BYTES] += ROW_BYTES + len(sender.encode()) + len(text.encode())
    context.emit(MessagePosted(room, sequence, sender))
    return Ok(Posted(room, sequence, context.revision))


def apply_post_many(db: sqlite3.Connection, command: PostMany, context: Context) -> Result:
    """Post each text under its own revision, which is a message's key. Only the first can be rejected."""
    first, *others = command.posts()
    result = apply_post(db, first, context)
    for post in others if isinstance(result, Ok) else ():
        context.revision += 1
        result = apply_post(db, post, context)
    return result


def buffer_post(rows: RowBuffer, command: Post, context: Context) -> Ok | None:
    """Post through the write buffer; return None if `apply_post` must run, as it must in an empty room."""
    room = command.room
    sender = command.sender
    text = command.text
    known = rows.known[_SET_LAST]
    if (row := known.get(room)) is None:
        row = context.run(ROOM_BY_NAME, (room,)).fetchone()
        _, last, trimmed, archived, *_ = row or (0, 0, 0, True)
        if archived or last == trimmed or context.level < POLICIES_SINCE:
            return None
    number = row[0]
    sequence = row[1] + 1
    revision = context.revision
    time_ms = context.time_ms
    if (command.reply_to or 0) >= sequence:
        return None
    known[room] = rows.dirty[_SET_LAST][room] = number, sequence, time_ms
    message = revision, number, sequence, sender, time_ms, command.reply_to, text, command.login or None
    rows.dirty[_POST_WITH_LOGIN][revision] = message
    context.counts[STATE_BYTES] += ROW_BYTES + len(sender.encode()) + len(text.encode())
    context.emit(MessagePosted(room, sequence, sender))
    return Ok(Posted(room, sequence, revision))


def _post_rejection(db: sqlite3.Connection, command: Post) -> Rejected:
    """Return the reason why a message could not be posted to its room."""
    room = db.execute(ROOM_BY_NAME, (command.room,)).fetchone()
    if room is None:
        return missing(command.room)
    _, last, _, archived, _, _ = room
    if archived:
        return Rejected(
            "conflict", reworded("room_archived", "the room is archived and read-only; post in another room")
        )
    return Rejected(
        "not_found",
        reworded(
            "no_reply_target",
            "cannot reply to message {sequence}, which does not exist; the latest is {last}",
            sequence=command.reply_to,
            last=last,
        ),
    )


def apply_edit(db: sqlite3.Connection, command: Edit, context: Context) -> Result:
    row = db.execute(_MESSAGE, (command.sequence, command.room)).fetchone()
    rejected = _check_sender(row, command)
    if rejected is not None:
        return rejected
    revision, _, text, archived = row
    if archived:
        return Rejected("conflict", "the room is archived: its messages can be redacted, but not edited")
    if not text:
        return Rejected("conflict", "the message is redacted; post a new one")
    if isinstance(command.expect, str) and command.expect != text:
        return Rejected("conflict", f"message {command.sequence} was changed meanwhile, so nothing was saved")
    if len(command.text.encode()) > len(text.encode()) and _is_full(context):
        return Rejected(
            "no_space",
            reworded(
                "edit_no_space",
                "the state is full, so the message cannot grow; shorten it, or delete other data",
            ),
        )
    _replace_text(db, context, (revision, text), command.text, context.time_ms)
    if context.level >= POLICIES_SINCE:
        context.run(_SET_LOGIN, (command.login or None, revision))
    if context.level >= EDITED_MENTIONS_SINCE:
        record_edit(db, command, text, context)
    context.emit(MessageEdited(command.room, command.sequence))
    return Ok(Posted(command.room, command.sequence, context.revision))


def apply_redact(db: sqlite3.Connection, command: Redact, context: Context) -> Result:
    row = db.execute(_MESSAGE, (command.sequence, command.room)).fetchone()
    rejected = _check_sender(row, command)
    if rejected is not None:
        return rejected
    revision, _, text, _ = row
    if text:
        _replace_text(db, context, (revision, text), "", None)
        context.emit(MessageRedacted(command.room, command.sequence))
    return Ok(Posted(command.room, command.sequence, context.revision))


def _check_sender(row: Any, command: Edit | Redact) -> Rejected | None:
    """Return a rejection unless the message exists and the command comes from its sender."""
    if row is None:
        return missing(command.room)
    revision, sender, _, _ = row
    if revision is None:
        return Rejected(
            "not_found",
            reworded(
                "no_message", "message {sequence} does not exist or has expired", sequence=command.sequence
            ),
        )
    if sender != command.sender:
        return Rejected(
            "denied",
            reworded(
                "not_sender", "only the sender of message {sequence} can change it", sequence=command.sequence
            ),
        )
    return None


def _replace_text(
    db: sqlite3.Connection, context: Context, message: tuple[int, str], text: str, edited_ms: int | None
) -> None:
    """Replace the text of `message`, given as `(revision, old text)`, and update the search index."""
    revision, old = message
    for index in indexes(context.level):
        index.remove(db, context, [revision])
    context.run(_CHANGE, (text, edited_ms, revision))
    if context.level >= LOCAL_INDEX_SINCE:
        context.run(_SET_CHANGED, (context.revision, revision))
    for index in indexes(context.level):
        index.restore(context, revision)
    context.counts[STATE_BYTES] += len(text.encode()) - len(old.encode())


def apply_mark(db: sqlite3.Connection, command: Mark, context: Context) -> Result:
    """Move a reader's marker forward, or remove it."""
    room = db.execute(ROOM_BY_NAME, (command.room,)).fetchone()
    if room is None:
        return missing(command.room)
    number, last = room[:2]
    if isinstance(command.revision, int) and db.execute(_CREATED, (number,)).fetchone()[0] > command.revision:
        return Rejected(
            "not_found", f"the room {shown(command.room)} was deleted, and a new room has its name"
        )
    if command.sequence > last:
        return Rejected(
            "not_found",
            reworded(
                "no_mark_target",
                "cannot mark message {sequence} as read, because it does not exist; the latest is {last}",
                sequence=command.sequence,
                last=last,
            ),
        )
    row = db.execute(_READ, (number, command.reader)).fetchone()
    read = row[0] if row else 0
    has_edits = context.level >= EDITED_MENTIONS_SINCE and command.sequence > 0
    edits = edits_after_mark(db, number, command, read) if has_edits else {}
    if 0 < command.sequence <= read or command.sequence == read:
        if has_edits and edits != edits_of(db, number, command.reader):
            store_edits(number, command.reader, edits, context)
            context.emit(MarkerMoved(command.room, command.reader, read))
        return Ok(Marked(command.room, command.reader, read))
    rejected = None if row else _check_marker_limit(db, number, context)
    if rejected is not None:
        return rejected
    if command.sequence:
        context.run(_MARK, (number, command.reader, command.sequence))
    else:
        context.run(_UNMARK, (number, command.reader))
    if edits:
        store_edits(number, command.reader, edits, context)
    marker_bytes = ROW_BYTES + len(command.reader.encode())
    if not read:
        context.counts[STATE_BYTES] += marker_bytes
    elif not command.sequence:
        context.counts[STATE_BYTES] -= marker_bytes
    context.emit(MarkerMoved(command.room, command.reader, command.sequence))
    return Ok(Marked(command.room, command.reader, command.sequence))


def _check_marker_limit(db: sqlite3.Connection, number: int, context: Context) -> Rejected | None:
    """Return a rejection if another read marker would exceed the state's quota or the room's limit."""
    if _is_full(context):
        return Rejected(
            "no_space",
            reworded(
                "marker_no_space",
                "the state is full, so a new read marker cannot be stored; delete other data",
            ),
        )
    (readers,) = db.execute(_READERS, (number,)).fetchone()
    if readers < MAX_READERS:
        return None
    return Rejected(
        "limit_reached",
        reworded(
            "marker_limit",
            "the room has reached its limit of {count} read markers; set one to 0 to remove it",
            count=readers,
        ),
    )


class _OldMessage(NamedTuple):
    """One of a room's oldest messages, as a candidate for deletion (a row of `_OLDEST`)."""

    sequence: int
    sent_ms: int
    revision: int
    sender_bytes: int
    text_bytes: int


def apply_trim(db: sqlite3.Connection, command: Trim, context: Context) -> Result:
    """Delete a batch of a room's oldest messages that its retention no longer covers."""
    room = db.execute(ROOM_BY_NAME, (command.room,)).fetchone()
    if room is None:
        return missing(command.room)
    number, last, trimmed, _, keep_messages, keep_ms = room
    surplus = trimmed if keep_messages is None else last - keep_messages
    old_ms = -1 if keep_ms is None else context.time_ms - keep_ms
    oldest = map(_OldMessage._make, db.execute(_OLDEST, (number, command.before_sequence, MAX_TRIM)))
    due = takewhile(lambda row: row.sequence <= surplus or row.sent_ms <= old_ms, oldest)
    trimmed_rows: list[_OldMessage] = until(STEP_BYTES, due)
    if not trimmed_rows:
        return Rejected(
            "conflict", reworded("nothing_to_trim", "no message in the room is old enough to be trimmed")
        )
    through = trimmed_rows[-1].sequence
    _delete_oldest(db, context, number, trimmed_rows)
    context.run(_TRIM, (number, through))
    context.emit(RoomTrimmed(command.room, through + 1))
    return Ok(Trimmed(command.room, len(trimmed_rows), through + 1))


def apply_sweep(db: sqlite3.Connection, command: Sweep, context: Context) -> Result:
    """Delete a batch of the messages of a deleted room."""
    number = command.number
    if db.execute("SELECT 1 FROM chat_deleted WHERE number = ?", (number,)).fetchone() is None:
        return Rejected("conflict", "the room's messages are already removed")
    rows = until(STEP_BYTES, map(_OldMessage._make, db.execute(_OLDEST, (number, MAX_INTEGER, MAX_TRIM))))
    if rows:
        _delete_oldest(db, context, number, rows)
    if db.execute(_OLDEST, (number, MAX_INTEGER, 1)).fetchone() is None:
        context.run("DELETE FROM chat_deleted WHERE number = ?", (number,))
    return Ok(Swept(len(rows)))


def _delete_oldest(db: sqlite3.Connection, context: Context, number: int, rows: list[_OldMessage]) -> None:
    """Delete a room's oldest messages, given as `rows`, also from the search indexes."""
    for index in indexes(context.level):
        index.remove(db, context, [row.revision for row in rows])
    context.run(_DELETE, (number, rows[-1].sequence))
    context.counts[STATE_BYTES] -= sum(ROW_BYTES + row.sender_bytes + row.text_bytes for row in rows)


def apply_index(db: sqlite3.Connection, command: Index, context: Context) -> Result:
    """Index the next batch of messages, and empty the older search indexes that are no longer needed."""
    if context.level >= LOCAL_INDEX_SINCE:
        return Rejected("conflict", "each member builds its own search index")
    index, *replaced = indexes(context.level)
    reached = context.counts[index.tally]
    if command.after != reached:
        return Rejected("conflict", f"the index is at revision {reached}, not at {command.after}")
    if not index.advance(db, context, command.through):
        return Rejected("conflict", "there is no message to index")
    for old in replaced:
        if 0 < context.counts[old.tally] <= context.counts[index.tally]:
            old.clear(context)
    return Ok(Indexed(context.counts[index.tally]))
