"""The schema changes of feature level 9."""

ACTIONS = (
    "CREATE INDEX file_folders_keep ON file_folders (keep_ms) WHERE keep_ms > 0",
    "ALTER TABLE file_versions ADD COLUMN gap_ms INTEGER",
    "ALTER TABLE file_trash ADD COLUMN time_ms INTEGER",
    "ALTER TABLE file_trash ADD COLUMN scanned TEXT DEFAULT ''",
    "CREATE INDEX file_leaving_subject ON file_leaving (subject, part) WHERE kind < 2",
    """CREATE TABLE output_keys (
        id TEXT NOT NULL, fingerprint TEXT NOT NULL, wrapped BLOB NOT NULL, PRIMARY KEY (id, fingerprint)
    ) STRICT, WITHOUT ROWID""",
    "ALTER TABLE submissions ADD COLUMN archived INTEGER",
    "CREATE INDEX submissions_archived ON submissions (ended_ms) WHERE archived",
    "ALTER TABLE tokens ADD COLUMN secret TEXT",
    "ALTER TABLE tokens ADD COLUMN creators TEXT",
    """CREATE TABLE expired_tokens (
        number INTEGER PRIMARY KEY, id TEXT NOT NULL, name TEXT NOT NULL, role TEXT NOT NULL,
        expires_ms INTEGER NOT NULL, grant_name TEXT, policies TEXT NOT NULL, creators TEXT NOT NULL
    ) STRICT""",
    """CREATE TABLE former_token_names (
        name TEXT PRIMARY KEY, policies TEXT NOT NULL, revision INTEGER NOT NULL
    ) STRICT, WITHOUT ROWID""",
)
