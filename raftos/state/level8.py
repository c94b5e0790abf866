"""The step that level 8 takes. It only adds to format 13, so that 0.4.0 can still make backups."""

import sqlite3


def _prepare_notices(db: sqlite3.Connection) -> None:
    for table, statement in (
        ("tokens", "ALTER TABLE tokens ADD COLUMN ttl_ms INTEGER"),
        (
            "file_folders",
            "CREATE INDEX file_folders_quota ON file_folders (quota_bytes) WHERE quota_bytes > 0",
        ),
    ):
        if db.execute("SELECT 1 FROM sqlite_schema WHERE name = ?", (table,)).fetchone():
            db.execute(statement)


ACTIONS = (_prepare_notices, "CREATE TABLE spent_requests (id BLOB PRIMARY KEY) STRICT, WITHOUT ROWID")
