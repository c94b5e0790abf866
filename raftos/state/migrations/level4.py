"""The schema changes of feature level 4, which lead from format 11 to 12, by feature."""

from raftos.state.domains.tasks import RUNNING, STOPPING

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

# The ledger

LEDGER = (
    """CREATE TABLE ledger_accounts (
        name TEXT PRIMARY KEY, unit TEXT NOT NULL, principal TEXT NOT NULL, principal_number INTEGER NOT NULL,
        floor INTEGER NOT NULL, key TEXT, contract TEXT, anchor TEXT NOT NULL, balance INTEGER NOT NULL,
        held INTEGER NOT NULL, accrued INTEGER NOT NULL, last INTEGER NOT NULL
    ) STRICT, WITHOUT ROWID""",
    """CREATE TABLE ledger_entries (
        number INTEGER PRIMARY KEY, kind TEXT NOT NULL, id TEXT NOT NULL, debit TEXT NOT NULL,
        credit TEXT NOT NULL, amount INTEGER NOT NULL, unit TEXT NOT NULL, memo TEXT NOT NULL,
        timeout_ms INTEGER NOT NULL, proof TEXT NOT NULL, debit_previous INTEGER NOT NULL,
        debit_balance INTEGER NOT NULL, credit_previous INTEGER NOT NULL, credit_balance INTEGER NOT NULL,
        time_ms INTEGER NOT NULL, hash BLOB NOT NULL
    ) STRICT""",
    "CREATE INDEX ledger_entries_id ON ledger_entries (id, debit)",
    """CREATE TABLE ledger_holds (
        debit TEXT NOT NULL, id TEXT NOT NULL, amount INTEGER NOT NULL, expires_ms INTEGER NOT NULL,
        PRIMARY KEY (debit, id)
    ) STRICT, WITHOUT ROWID""",
    "CREATE INDEX ledger_holds_expiry ON ledger_holds (expires_ms)",
    """CREATE TABLE ledger_contracts (
        name TEXT PRIMARY KEY, source TEXT NOT NULL, state TEXT NOT NULL
    ) STRICT, WITHOUT ROWID""",
)

# Usage and budgets

USAGE = (
    "ALTER TABLE tasks ADD COLUMN metered_ms INTEGER NOT NULL DEFAULT 0",
    f"CREATE INDEX tasks_running ON tasks (id) WHERE state IN ({RUNNING}, {STOPPING})",
    """CREATE TABLE usage (
        day INTEGER NOT NULL, principal TEXT NOT NULL, owner TEXT NOT NULL, node TEXT NOT NULL,
        attempts INTEGER NOT NULL, cpu INTEGER NOT NULL, memory INTEGER NOT NULL, gpu INTEGER NOT NULL,
        used_cpu_ms INTEGER NOT NULL, used_memory_mib_s INTEGER NOT NULL, cost INTEGER NOT NULL,
        PRIMARY KEY (day, principal, owner, node)
    ) STRICT, WITHOUT ROWID""",
    """CREATE TABLE prices (
        id INTEGER PRIMARY KEY, account TEXT NOT NULL, cpu INTEGER NOT NULL, memory INTEGER NOT NULL,
        gpu INTEGER NOT NULL, grace_ms INTEGER NOT NULL
    ) STRICT""",
    """CREATE TABLE budgets (
        principal TEXT PRIMARY KEY, principal_number INTEGER NOT NULL UNIQUE, account TEXT NOT NULL,
        remainder INTEGER NOT NULL, posted_ms INTEGER NOT NULL, exhausted_ms INTEGER
    ) STRICT, WITHOUT ROWID""",
)

# Files

FILES = (
    "CREATE TABLE file_chunk_sizes (segment INTEGER PRIMARY KEY, sizes BLOB NOT NULL) STRICT",
    "ALTER TABLE file_folders ADD COLUMN mode INTEGER",
    "ALTER TABLE file_folders ADD COLUMN mtime_ns INTEGER",
)

# Sessions

SESSIONS = (
    "ALTER TABLE submissions ADD COLUMN session_ms INTEGER",
    "ALTER TABLE submissions ADD COLUMN session_reason TEXT",
    "CREATE INDEX submissions_sessions ON submissions (id) WHERE session_ms IS NOT NULL",
)

# The whole step

ACTIONS = (
    *PRINCIPALS,
    *POLICIES,
    *SECRETS,
    *TRIGGERS,
    *SERVICES,
    *SESSIONS,
    *LEDGER,
    *USAGE,
    *FILES,
)
