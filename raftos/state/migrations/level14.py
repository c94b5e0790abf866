"""The schema changes of feature level 14."""

from __future__ import annotations

import sqlite3
from collections.abc import Callable

ACTIONS: tuple[str | Callable[[sqlite3.Connection], None], ...] = (
    "ALTER TABLE submissions ADD COLUMN is_partial INTEGER NOT NULL DEFAULT 0",
    "CREATE TABLE former_nodes (name TEXT PRIMARY KEY, removed_ms INTEGER NOT NULL) STRICT, WITHOUT ROWID",
    "CREATE INDEX former_nodes_age ON former_nodes (removed_ms)",
    "ALTER TABLE chat_markers ADD COLUMN edited TEXT",
    "ALTER TABLE tasks ADD COLUMN cause TEXT",
    "ALTER TABLE task_attempts ADD COLUMN cause TEXT",
    "ALTER TABLE tasks ADD COLUMN output_attempt INTEGER",
    """CREATE TABLE task_notices (
    id INTEGER PRIMARY KEY,
    notice BLOB NOT NULL
) STRICT""",
    "ALTER TABLE file_versions ADD COLUMN retired_path TEXT",
    "CREATE INDEX file_versions_retired ON file_versions (retired_path) WHERE retired_path IS NOT NULL",
    "ALTER TABLE file_folders ADD COLUMN is_keep_chosen INTEGER",
)
