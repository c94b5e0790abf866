"""Deletes the contents that no retained version uses, from a private copy of the state.

A backup stores such a copy. An unfinished upload or an expired version has no path by which a purge could
find it, so either could otherwise carry purged contents into later backups.
"""

from __future__ import annotations

import sqlite3

from raftos.state.domain import Context
from raftos.state.domains.files.contents import CONTENT, PURGED_CONTENT, TREE, abort_upload
from raftos.state.domains.files.retention import STEPS
from raftos.state.tally import Tallies

_UPLOADS = "SELECT content FROM file_uploads"
_NEXT_QUEUED = f"""
SELECT id, kind, subject, part FROM file_leaving
WHERE id >= ? AND kind IN ({TREE}, {CONTENT}, {PURGED_CONTENT}) ORDER BY id LIMIT 1
"""  # noqa: S608 - constants only


def drop_unreachable(db: sqlite3.Connection, time_ms: int, revision: int) -> bool:
    """Abort all uploads, and finish deleting the expired folders and contents. Returns whether any existed.

    `time_ms` and `revision` are those of the state. Never call it on a member's own state.
    """
    tallies = Tallies(db, {})
    context = Context(db, [], tallies, time_ms, revision)
    for (content,) in db.execute(_UPLOADS).fetchall():
        abort_upload(db, content, context)
    has_changed = False
    # A step can queue another item under an id that was freed, so search until a whole pass finds none.
    while item := db.execute(_NEXT_QUEUED, (0,)).fetchone():
        has_changed = True
        while item:
            number, kind, subject, part = item
            STEPS[kind](db, number, subject, part, context)
            context.events.clear()
            item = db.execute(_NEXT_QUEUED, (number,)).fetchone()
    tallies.save()
    return has_changed
