"""The schema changes of feature level 10."""

ACTIONS = (
    "CREATE TABLE secret_rotation (id INTEGER PRIMARY KEY CHECK (id = 1), record BLOB NOT NULL) STRICT",
    "CREATE TABLE disabled_users (name TEXT PRIMARY KEY) STRICT, WITHOUT ROWID",
    "ALTER TABLE tokens ADD COLUMN created_ms INTEGER",
    "ALTER TABLE tokens ADD COLUMN used_ms INTEGER",
    """CREATE TABLE file_moves (
        id INTEGER PRIMARY KEY, path TEXT NOT NULL, destination TEXT NOT NULL,
        time_ms INTEGER NOT NULL, revision INTEGER NOT NULL, left_ms INTEGER, left_revision INTEGER,
        target INTEGER, source INTEGER, content INTEGER, written_ms INTEGER, gap_ms INTEGER
    ) STRICT""",
    "CREATE INDEX file_moves_arrival ON file_moves (destination, time_ms, revision) WHERE target IS NULL",
    "CREATE INDEX file_moves_merge ON file_moves (target, time_ms) WHERE target IS NOT NULL",
    "CREATE TABLE move_horizon (id INTEGER PRIMARY KEY CHECK (id = 1), time_ms INTEGER NOT NULL) STRICT",
)
