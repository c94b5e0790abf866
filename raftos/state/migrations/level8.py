"""The schema changes of feature level 8."""

ACTIONS = (
    "ALTER TABLE tokens ADD COLUMN ttl_ms INTEGER",
    "CREATE INDEX file_folders_quota ON file_folders (quota_bytes) WHERE quota_bytes > 0",
    "CREATE TABLE spent_requests (id BLOB PRIMARY KEY) STRICT, WITHOUT ROWID",
)
