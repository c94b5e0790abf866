"""The schema changes of feature level 14."""

from __future__ import annotations

import sqlite3
from collections.abc import Callable

_KEEP_DEFAULT = """
INSERT INTO old_defaults (principal) SELECT principal FROM (
    SELECT 'user:' || name AS principal FROM users WHERE role != 'admin' UNION ALL
    SELECT 'token:' || id FROM tokens WHERE user IS NULL AND source IS NULL
        AND role IN ('viewer', 'user', 'operator')
    EXCEPT SELECT principal FROM policy_attachments
) WHERE NOT EXISTS (SELECT 1 FROM policy_attachments WHERE principal = 'anonymous')
"""
_WITHHOLD_ROOMS = """
INSERT INTO withheld_rooms (name) SELECT name FROM (SELECT name FROM users UNION SELECT name FROM tokens)
WHERE EXISTS (SELECT 1 FROM chat_rooms WHERE room = name OR (room >= name || '--' AND room < name || '-.'))
"""


def _has_table(db: sqlite3.Connection, name: str) -> bool:
    """Whether a table exists. A `Machine` may omit some domains."""
    return db.execute("SELECT 1 FROM sqlite_schema WHERE name = ?", (name,)).fetchone() is not None


def _keep_access(db: sqlite3.Connection) -> None:
    """Record who has `unrestricted` by default, and whose name would give them an existing room."""
    if _has_table(db, "users"):
        db.execute(_KEEP_DEFAULT)
        if _has_table(db, "chat_rooms"):
            db.execute(_WITHHOLD_ROOMS)


def update_tallies(db: sqlite3.Connection, counts: dict[str, int]) -> None:
    """Limit delegated credentials to named secrets, unless one may already read a stored secret."""
    if not _has_table(db, "users"):
        return
    counts["access.changes"] += 1
    if db.execute("SELECT 1 FROM secrets").fetchone() is None:
        counts["access.named_secrets"] = 1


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
    "CREATE TABLE teams (name TEXT PRIMARY KEY) STRICT, WITHOUT ROWID",
    """CREATE TABLE team_members (
    principal TEXT NOT NULL,
    team TEXT NOT NULL,
    rank TEXT NOT NULL,
    exposed_to TEXT,
    PRIMARY KEY (principal, team)
) STRICT, WITHOUT ROWID""",
    "CREATE INDEX team_members_by_team ON team_members (team, principal)",
    "CREATE TABLE old_defaults (principal TEXT PRIMARY KEY) STRICT, WITHOUT ROWID",
    "CREATE TABLE withheld_rooms (name TEXT PRIMARY KEY) STRICT, WITHOUT ROWID",
    _keep_access,
    "CREATE TABLE member_disks (id TEXT PRIMARY KEY, disk TEXT NOT NULL) STRICT, WITHOUT ROWID",
    """CREATE TABLE result_runs (
    id INTEGER PRIMARY KEY,
    refs INTEGER NOT NULL,
    run BLOB NOT NULL
) STRICT""",
    """CREATE TABLE result_origins (
    content INTEGER NOT NULL,
    file INTEGER NOT NULL,
    run INTEGER NOT NULL,
    origin BLOB NOT NULL,
    PRIMARY KEY (content, file)
) STRICT, WITHOUT ROWID""",
    """CREATE TABLE pipelines (
    id INTEGER PRIMARY KEY,
    folder INTEGER NOT NULL,
    owner INTEGER NOT NULL,
    name TEXT NOT NULL,
    check_ms INTEGER NOT NULL,
    checked_item TEXT,
    pipeline BLOB NOT NULL
) STRICT""",
    "CREATE UNIQUE INDEX pipelines_by_name ON pipelines (folder, owner, name)",
    "CREATE INDEX pipelines_due ON pipelines (check_ms)",
    """CREATE TABLE pipeline_items (
    pipeline INTEGER NOT NULL,
    item TEXT NOT NULL,
    record BLOB NOT NULL,
    PRIMARY KEY (pipeline, item)
) STRICT, WITHOUT ROWID""",
    "ALTER TABLE tokens ADD COLUMN sign_in TEXT",
    "CREATE INDEX tokens_by_sign_in ON tokens (sign_in) WHERE sign_in IS NOT NULL",
)
