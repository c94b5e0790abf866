"""Applies `files.restore_many`.

Grants cover paths, so an item's ids count only if they lead to its path. That also rejects whatever was
purged or has expired since the plan was made.
"""

from __future__ import annotations

import sqlite3

import msgspec

from raftos.state.command import Ok, Result
from raftos.state.domain import Context
from raftos.state.domains.files.apply import add_to, check_target, content_of
from raftos.state.domains.files.bucket_retention import copy_choice, retention_ms
from raftos.state.domains.files.contents import add_content_reference
from raftos.state.domains.files.empty_folders import restore_ancestors
from raftos.state.domains.files.past import under
from raftos.state.domains.files.replication import queue_content
from raftos.state.domains.files.restore_types import (
    UNDO_MS,
    RestoreItem,
    RestoreMany,
    RestoreOutcome,
    RestoreOutcomes,
)
from raftos.state.domains.files.retention import FILE, GET_TRASH
from raftos.state.domains.files.tree import Ids, Spot, add_totals, find, make_folder, make_folders, rules_of
from raftos.state.domains.files.types import FolderMade

FILE_ROWS = 12
FOLDER_ROWS = 4
STEP_ROWS = 700
"""No item starts after this many rows. With the 64 folders of a last item, a command needs under 255 ids."""

_COPY_COLUMNS = "UPDATE file_folders SET ({0}) = (SELECT {0} FROM file_folders WHERE id = ?) WHERE id = ?"
_COPY_ATTRIBUTES = _COPY_COLUMNS.format("mode, uid, gid")
_COPY_POLICY = _COPY_COLUMNS.format("copies, keep_ms, quota_bytes")


def apply_restore_many(db: sqlite3.Connection, command: RestoreMany, context: Context) -> Result:
    """Restore items in order until the row budget is spent, and return the outcome of each."""
    ids = Ids(context)
    outcomes: list[RestoreOutcome] = []
    rows = 0
    for item in command.items:
        target = find(db, item.to)
        if not _is_at_path(db, item):
            was_written = item.path == item.to and (target.file is not None or not item.deletion)
            outcomes.append("changed" if was_written else "not_retained")
        elif item.version:
            outcomes.append(_restore_file(db, command, item, target, ids, context))
        else:
            outcomes.append(_restore_folder(db, item, target, ids, context))
        rows += FILE_ROWS + len(target.chain) + FOLDER_ROWS * len(target.missing)
        if rows >= STEP_ROWS:
            break
    return Ok(RestoreOutcomes(outcomes, context.wall_of(context.time_ms)))


def _is_at_path(db: sqlite3.Connection, item: RestoreItem) -> bool:
    """Return whether the item's ids identify the current or deleted file or folder at its path."""
    row = db.execute(GET_TRASH, (item.deletion,)).fetchone()
    if row is None:  # The file was not deleted, or has been written again.
        source = find(db, item.path)
    else:
        kind, subject, path = row
        if kind == FILE:
            return item.version > 0 and (path, subject) == (item.path, item.subject)
        if not f"{item.path}/".startswith(f"{path}/"):
            return False
        source = find(db, item.path.removeprefix(path) or "/", subject)
    if item.version:
        return source.file == item.subject
    return source.folder is not None and source.folder.number == item.subject


def _restore_file(
    db: sqlite3.Connection, command: RestoreMany, item: RestoreItem, target: Spot, ids: Ids, context: Context
) -> RestoreOutcome:
    """Write a retained version as the next version at `target`, and return the outcome."""
    content = content_of(db, item.subject, item.version, context, under(command.readable))
    if content is None:
        return "not_retained"
    if target.folder is not None or target.obstacle:
        return "blocked"
    if rejected := check_target(db, target, item.expect_version, content.size_bytes):
        return "changed" if rejected.code == "conflict" else "over_quota"
    rules = rules_of(target.chain)
    add_content_reference(db, content.number)
    queue_content(db, content.number, rules.copies)
    chain = make_folders(db, target, ids, context)
    restore_ancestors(db, target, context)
    keep_ms = max(retention_ms(db, target.chain, context), UNDO_MS)
    chain[-1] = msgspec.structs.replace(chain[-1], keep_ms=keep_ms)
    _, more_bytes = add_to(db, chain, target, content, command.author, ids, context)
    add_totals(db, chain, int(target.file is None), more_bytes)
    return "ok"


def _restore_folder(
    db: sqlite3.Connection, item: RestoreItem, target: Spot, ids: Ids, context: Context
) -> RestoreOutcome:
    """Create a deleted folder again at `target`, with its attributes, and return the outcome."""
    if target.file is not None or target.obstacle:
        return "blocked"
    if target.folder is None:
        parent = make_folders(db, target, ids, context)[-1]
        restore_ancestors(db, target, context)
        folder = make_folder(db, parent.number, target.name, ids, context, lasting=True)
        db.execute(_COPY_ATTRIBUTES, (item.subject, folder.number))
        if item.to == item.path:  # Only an operator may give another path a policy.
            db.execute(_COPY_POLICY, (item.subject, folder.number))
            copy_choice(db, item.subject, folder.number, context)
        context.emit(FolderMade(item.to))
    return "ok"
