"""The schema changes of feature level 11."""

ACTIONS = (
    # A room's number cannot identify it, because the next room reuses that of a deleted one.
    "ALTER TABLE chat_rooms ADD COLUMN created_revision INTEGER NOT NULL DEFAULT 0",
    """CREATE TABLE replicated_checksums (
        name TEXT NOT NULL, version INTEGER NOT NULL, is_enforced INTEGER NOT NULL, value TEXT NOT NULL,
        parts BLOB NOT NULL, PRIMARY KEY (name, version)
    ) STRICT""",
    "ALTER TABLE replicated_instances ADD COLUMN history_bytes INTEGER NOT NULL DEFAULT 0",
    "ALTER TABLE replicated_snapshots ADD COLUMN superseded_ms INTEGER",
    "CREATE INDEX replicated_history ON replicated_snapshots (superseded_ms) WHERE superseded_ms IS NOT NULL",
)
