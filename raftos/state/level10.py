"""The schema changes of feature level 10."""

ACTIONS = (
    "CREATE TABLE secret_rotation (id INTEGER PRIMARY KEY CHECK (id = 1), record BLOB NOT NULL) STRICT",
    "CREATE TABLE disabled_users (name TEXT PRIMARY KEY) STRICT, WITHOUT ROWID",
    "ALTER TABLE tokens ADD COLUMN created_ms INTEGER",
    "ALTER TABLE tokens ADD COLUMN used_ms INTEGER",
)
