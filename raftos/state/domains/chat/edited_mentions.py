"""Records the mentions that are edited into messages which their reader has already read.

The marker itself never moves back, because programs use it as their position. Its column `edited` lists the
sequence of each such message with the revision of the edit. Queries apply the exact rule for a mention.
"""

from __future__ import annotations

import sqlite3

import msgspec

from raftos.common.mentions import may_add_mention
from raftos.state.domain import Context
from raftos.state.domains.chat.types import Edit, Mark

MAX_EDITED = 100
"""Per marker, which bounds its row. The oldest edits are dropped."""

Edits = dict[int, int]
"""The revision of each edit, by sequence."""

_NAMED_READERS = """
SELECT number, reader, edited FROM chat_rooms JOIN chat_markers ON chat_markers.room = number
WHERE chat_rooms.room = ? AND sequence >= ? AND reader <> ? AND instr(?, lower('@' || reader)) ORDER BY reader
"""
_EDITED = "SELECT edited FROM chat_markers WHERE room = ? AND reader = ?"
_SET_EDITED = "UPDATE chat_markers SET edited = ? WHERE room = ? AND reader = ?"
_CHANGED_SINCE = """
SELECT sequence, changed FROM chat_messages INDEXED BY chat_changed
WHERE changed > ? AND room = ? AND sequence > ? AND sequence <= ? AND instr(lower(text), lower('@' || ?))
ORDER BY changed DESC LIMIT ?
"""


def edits_of(db: sqlite3.Connection, number: int, reader: str) -> Edits:
    row = db.execute(_EDITED, (number, reader)).fetchone()
    return _decode(row[0] if row else None)


def record_edit(db: sqlite3.Connection, command: Edit, old_text: str, context: Context) -> None:
    """Add an edit to the marker of each reader who has read the message, and whom it now mentions."""
    lowered = command.text.encode().lower().decode()  # Only ASCII, as in SQLite.
    readers = db.execute(_NAMED_READERS, (command.room, command.sequence, command.sender, lowered)).fetchall()
    for number, reader, edited in readers:
        if may_add_mention(reader, old_text, command.text):
            store_edits(number, reader, _decode(edited) | {command.sequence: context.revision}, context)


def edits_after_mark(db: sqlite3.Connection, number: int, command: Mark, read: int) -> Edits:
    """Return the edits that stay unread when a marker at `read` gets this command."""
    edits = edits_of(db, number, command.reader)
    if command.revision is msgspec.UNSET:
        # A client that marks a newer message has not shown the older ones again.
        return {sequence: revision for sequence, revision in edits.items() if sequence != command.sequence}
    kept = {
        sequence: revision
        for sequence, revision in edits.items()
        if sequence > command.sequence or revision > command.revision
    }
    conditions = (command.revision, number, read, command.sequence, command.reader, MAX_EDITED)
    return kept | dict(db.execute(_CHANGED_SINCE, conditions).fetchall())


def store_edits(number: int, reader: str, edits: Edits, context: Context) -> None:
    newest = sorted(edits.items(), key=lambda each: each[1])[-MAX_EDITED:]
    context.run(_SET_EDITED, (msgspec.json.encode(newest).decode() if newest else None, number, reader))


def _decode(edited: str | None) -> Edits:
    return dict(msgspec.json.decode(edited)) if edited else {}
