"""The step from format 12 to 13, which belongs to level 5."""

ACTIONS = (
    # Chat: the index for all scripts, with the merge settings of the first one, and deleted rooms
    """CREATE VIRTUAL TABLE chat_terms
        USING fts5 (part, text, content = '', columnsize = 0, tokenize = 'ascii')""",
    "INSERT INTO chat_terms (chat_terms, rank) VALUES ('automerge', 8)",
    "INSERT INTO chat_terms (chat_terms, rank) VALUES ('crisismerge', 64)",
    "CREATE TABLE chat_deleted (number INTEGER PRIMARY KEY) STRICT",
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
)
