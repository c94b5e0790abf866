"""The schema changes of feature level 10."""

ACTIONS = (
    "CREATE TABLE secret_rotation (id INTEGER PRIMARY KEY CHECK (id = 1), record BLOB NOT NULL) STRICT",
)
