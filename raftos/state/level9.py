"""The schema changes of feature level 9."""

ACTIONS = ("CREATE INDEX file_folders_keep ON file_folders (keep_ms) WHERE keep_ms > 0",)
