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
    """CREATE TABLE replicated_instances (
        name TEXT PRIMARY KEY, epoch INTEGER NOT NULL, version INTEGER NOT NULL, layout TEXT NOT NULL,
        first INTEGER NOT NULL, snapshot INTEGER NOT NULL, last INTEGER NOT NULL,
        total_bytes INTEGER NOT NULL, stored_bytes INTEGER NOT NULL, trim_ms INTEGER
    ) STRICT, WITHOUT ROWID""",
    "CREATE INDEX replicated_trims ON replicated_instances (trim_ms) WHERE trim_ms IS NOT NULL",
    """CREATE TABLE replicated_records (
        name TEXT NOT NULL, number INTEGER NOT NULL, time_ms INTEGER NOT NULL, version INTEGER NOT NULL,
        layout TEXT NOT NULL, total_bytes INTEGER NOT NULL, data BLOB NOT NULL, PRIMARY KEY (name, number)
    ) STRICT""",
    """CREATE TABLE replicated_snapshots (
        name TEXT NOT NULL, number INTEGER NOT NULL, digest TEXT NOT NULL, time_ms INTEGER NOT NULL,
        parts INTEGER NOT NULL, state_bytes INTEGER NOT NULL, version INTEGER NOT NULL, layout TEXT NOT NULL,
        total_bytes INTEGER NOT NULL, PRIMARY KEY (name, number)
    ) STRICT, WITHOUT ROWID""",
    """CREATE TABLE replicated_uploads (
        name TEXT NOT NULL, number INTEGER NOT NULL, digest TEXT NOT NULL, time_ms INTEGER NOT NULL,
        PRIMARY KEY (name, number, digest)
    ) STRICT, WITHOUT ROWID""",
    """CREATE TABLE replicated_parts (
        name TEXT NOT NULL, number INTEGER NOT NULL, digest TEXT NOT NULL, part INTEGER NOT NULL,
        data BLOB NOT NULL, PRIMARY KEY (name, number, digest, part)
    ) STRICT""",
)
