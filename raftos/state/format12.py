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

TRIGGERS = (
    "CREATE TABLE triggers (name TEXT PRIMARY KEY, record BLOB NOT NULL) STRICT, WITHOUT ROWID",
    "CREATE TABLE trigger_specs (name TEXT PRIMARY KEY, spec BLOB NOT NULL) STRICT, WITHOUT ROWID",
    """CREATE TABLE trigger_queue (
        name TEXT NOT NULL, number INTEGER NOT NULL, occurrence BLOB NOT NULL, PRIMARY KEY (name, number)
    ) STRICT, WITHOUT ROWID""",
    "CREATE TABLE trigger_checkpoint (id INTEGER PRIMARY KEY, revision INTEGER NOT NULL) STRICT",
)

# Services

SERVICES = (
    "CREATE TABLE services (name TEXT PRIMARY KEY, record BLOB NOT NULL) STRICT, WITHOUT ROWID",
    """CREATE TABLE service_versions (
        service TEXT NOT NULL, version INTEGER NOT NULL, created_ms INTEGER NOT NULL, template BLOB NOT NULL,
        PRIMARY KEY (service, version)
    ) STRICT, WITHOUT ROWID""",
    """CREATE TABLE service_instances (
        task INTEGER PRIMARY KEY, service TEXT NOT NULL, version INTEGER NOT NULL, node TEXT NOT NULL,
        created_ms INTEGER NOT NULL, since_ms INTEGER NOT NULL, phase TEXT NOT NULL, detail TEXT NOT NULL,
        tls INTEGER NOT NULL
    ) STRICT""",
    "CREATE INDEX service_instances_service ON service_instances (service)",
    """CREATE TABLE service_externals (
        service TEXT NOT NULL, address TEXT NOT NULL, port INTEGER NOT NULL, phase TEXT NOT NULL,
        detail TEXT NOT NULL, options BLOB NOT NULL, PRIMARY KEY (service, address, port)
    ) STRICT, WITHOUT ROWID""",
    """CREATE TABLE service_routes (
        host TEXT NOT NULL, path TEXT NOT NULL, service TEXT NOT NULL, principal INTEGER NOT NULL,
        PRIMARY KEY (host, path)
    ) STRICT, WITHOUT ROWID""",
    "CREATE INDEX service_routes_service ON service_routes (service)",
)

# The whole step

ACTIONS = (
    *PRINCIPALS,
    *POLICIES,
    *SECRETS,
    *TRIGGERS,
    *SERVICES,
)
