"""The statements that migrate the state from format 11 to 12 (feature level 4), by feature."""

# Principals

PRINCIPALS = (
    "CREATE TABLE principals (name TEXT PRIMARY KEY, number INTEGER NOT NULL) STRICT, WITHOUT ROWID",
    "CREATE TABLE revoked_principals (number INTEGER PRIMARY KEY) STRICT",
    "ALTER TABLE submissions ADD COLUMN principal INTEGER",
    "CREATE INDEX submissions_principal ON submissions (principal) WHERE principal > 0",
    "CREATE TABLE task_group_restarts (first INTEGER PRIMARY KEY, last INTEGER NOT NULL) STRICT",
)

# Access policies and verified chat senders

POLICIES = (
    "CREATE TABLE policies (name TEXT PRIMARY KEY, body BLOB NOT NULL) STRICT, WITHOUT ROWID",
    """CREATE TABLE policy_attachments (
        principal TEXT PRIMARY KEY, policies TEXT NOT NULL
    ) STRICT, WITHOUT ROWID""",
    "ALTER TABLE chat_messages ADD COLUMN login TEXT",
)

# Secrets

SECRETS = (
    """CREATE TABLE secrets (
        name TEXT PRIMARY KEY,
        version INTEGER NOT NULL,
        updated_ms INTEGER NOT NULL,
        key_id TEXT NOT NULL,
        nonce BLOB NOT NULL,
        ciphertext BLOB NOT NULL
    ) STRICT, WITHOUT ROWID""",
    "CREATE INDEX secrets_by_key ON secrets (key_id)",
    """CREATE TABLE secret_keys (
        id TEXT NOT NULL,
        fingerprint TEXT NOT NULL,
        wrapped BLOB NOT NULL,
        revision INTEGER NOT NULL,
        PRIMARY KEY (id, fingerprint)
    ) STRICT, WITHOUT ROWID""",
)

# Triggers

TRIGGERS = ()

# Services

SERVICES = ()

# The whole step

ACTIONS = (
    *PRINCIPALS,
    *POLICIES,
    *SECRETS,
    *TRIGGERS,
    *SERVICES,
)
