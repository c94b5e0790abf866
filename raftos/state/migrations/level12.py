"""The schema changes of feature level 12."""

ACTIONS = (
    "CREATE INDEX file_leaving_kind ON file_leaving (kind, part, subject) WHERE kind >= 2",
    # Empty for a version that began without digests of its source.
    "ALTER TABLE replicated_checksums ADD COLUMN source BLOB NOT NULL DEFAULT x''",
)
