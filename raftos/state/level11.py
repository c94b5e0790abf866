"""The changes to the state's schema at feature level 11."""

ACTIONS = (
    # A room's number cannot identify it, because the next room reuses that of a deleted one.
    "ALTER TABLE chat_rooms ADD COLUMN created_revision INTEGER NOT NULL DEFAULT 0",
)
