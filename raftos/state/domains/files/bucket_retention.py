"""The retention of what a command deletes or replaces, which in a bucket depends on who sends the command.

A bucket is created with a retention of zero, because S3's clients expect a deletion to free its space. No
user has chosen that zero, so it applies only to them. For all other clients, it counts as unset.
"""

from __future__ import annotations

import sqlite3

from raftos.levels import BUCKET_RETENTION_SINCE
from raftos.state.domain import Context
from raftos.state.domains.files.spec import KEEP_MS
from raftos.state.domains.files.tree import ROOT, Folder, rules_of

_CHOICE = "SELECT is_keep_chosen, parent FROM file_folders WHERE id = ?"
_RECORD = "UPDATE file_folders SET is_keep_chosen = ? WHERE id = ?"


def retention_ms(
    db: sqlite3.Connection, chain: list[Folder], context: Context, *, by_s3: bool = False
) -> int:
    """Return how long the last folder in `chain` retains what a command deletes or replaces."""
    keep_ms = rules_of(chain).keep_ms
    if keep_ms or by_s3 or context.level < BUCKET_RETENTION_SINCE:
        return keep_ms
    for folder in reversed(chain):
        if folder.keep_ms is not None and (folder.keep_ms or _is_chosen(db, folder)):
            return folder.keep_ms
    return KEEP_MS


def _is_chosen(db: sqlite3.Connection, folder: Folder) -> bool:
    is_chosen, parent = db.execute(_CHOICE, (folder.number,)).fetchone()
    if is_chosen is None:  # Only a top-level folder can have got its zero as a bucket.
        return bool(folder.number == ROOT or parent != ROOT)
    return bool(is_chosen)


def record_choice(db: sqlite3.Connection, folder: int, context: Context, *, is_chosen: bool | None) -> None:
    """Record whether a user has chosen a folder's retention. None stands for unknown."""
    if context.level >= BUCKET_RETENTION_SINCE:
        db.execute(_RECORD, (is_chosen, folder))


def copy_choice(db: sqlite3.Connection, source: int, folder: int, context: Context) -> None:
    """Give a folder the record of the one whose retention it has got."""
    if context.level >= BUCKET_RETENTION_SINCE:
        is_chosen, _ = db.execute(_CHOICE, (source,)).fetchone()
        record_choice(db, folder, context, is_chosen=is_chosen)
