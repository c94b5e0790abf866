"""The schema changes of feature level 5, which lead from format 12 to 13."""

import sqlite3
from collections.abc import Callable


def _move_etcd_values(db: sqlite3.Connection) -> None:
    if not db.execute("SELECT 1 FROM sqlite_schema WHERE name = 'etcd_rows'").fetchone():
        return
    rows = db.execute("SELECT mod, sub FROM etcd_rows WHERE value != x'' ORDER BY mod, sub").fetchall()
    for number, row in enumerate(rows, 1):
        where = "WHERE mod = ?2 AND sub = ?3"
        db.execute(f"INSERT INTO etcd_values SELECT ?1, value FROM etcd_rows {where}", (number, *row))  # noqa: S608 - constants
        db.execute(f"UPDATE etcd_rows SET value = x'', value_id = ?1 {where}", (number, *row))  # noqa: S608


ACTIONS: tuple[str | Callable[[sqlite3.Connection], None], ...] = (
    # Chat: the index for all scripts, with the merge settings of the first one, and deleted rooms
    """CREATE VIRTUAL TABLE chat_terms
        USING fts5 (part, text, content = '', columnsize = 0, tokenize = 'ascii')""",
    "INSERT INTO chat_terms (chat_terms, rank) VALUES ('automerge', 8)",
    "INSERT INTO chat_terms (chat_terms, rank) VALUES ('crisismerge', 64)",
    "CREATE TABLE chat_deleted (number INTEGER PRIMARY KEY) STRICT",
    # etcd: values in their own table, and an index that counts current keys without reading their rows
    "CREATE TABLE etcd_values (id INTEGER PRIMARY KEY, content BLOB NOT NULL) STRICT",
    "ALTER TABLE etcd_rows ADD COLUMN value_id INTEGER",
    _move_etcd_values,
    """CREATE INDEX etcd_live ON etcd_rows (key, until, version)
        WHERE until = 9223372036854775807 AND version > 0""",
    # Users
    "CREATE TABLE removed_users (name TEXT PRIMARY KEY, record BLOB NOT NULL) STRICT, WITHOUT ROWID",
    "ALTER TABLE tokens ADD COLUMN label TEXT",
    # The CORS and lifecycle rules of S3 buckets
    "CREATE TABLE file_rules (folder INTEGER PRIMARY KEY, body BLOB NOT NULL) STRICT",
    # Volumes
    """CREATE TABLE volumes (
        name TEXT PRIMARY KEY, state TEXT NOT NULL, node TEXT NOT NULL, service TEXT NOT NULL,
        owner TEXT NOT NULL, principal TEXT NOT NULL, principal_number INTEGER NOT NULL,
        directory TEXT NOT NULL, created_ms INTEGER NOT NULL
    ) STRICT, WITHOUT ROWID""",
    "CREATE INDEX volumes_service ON volumes (service)",
    # Limits in policies, and the price option for used CPU
    "CREATE TABLE policy_limits (policy TEXT PRIMARY KEY, body BLOB NOT NULL) STRICT, WITHOUT ROWID",
    "CREATE INDEX submissions_unfinished ON submissions (principal) WHERE principal > 0 AND ended_ms IS NULL",
    "ALTER TABLE prices ADD COLUMN used_cpu INTEGER NOT NULL DEFAULT 0",
    # The filters of task lists. Earlier submissions keep null in these columns.
    *(f"ALTER TABLE submissions ADD COLUMN {column} TEXT" for column in ("kind", "name", "owner")),
    *(f"CREATE INDEX submissions_{column} ON submissions ({column})" for column in ("kind", "name", "owner")),
    "CREATE INDEX submissions_open ON submissions (id) WHERE ended_ms IS NULL",
    "CREATE INDEX submissions_failed ON submissions (id) WHERE failed > 0",
    "CREATE INDEX submissions_cancelled ON submissions (id) WHERE cancelled > 0",
)
