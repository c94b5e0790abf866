"""The schema changes of feature level 12."""

ACTIONS = ("CREATE INDEX file_leaving_kind ON file_leaving (kind, part, subject) WHERE kind >= 2",)
