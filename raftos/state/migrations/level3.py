"""The schema changes of feature level 3, which lead from format 10 to 11."""

ACTIONS = (
    """CREATE TABLE file_predecessors (
                file INTEGER PRIMARY KEY, predecessor INTEGER NOT NULL, version INTEGER NOT NULL
            ) STRICT""",
    """CREATE TABLE file_pending_contents (
                content INTEGER PRIMARY KEY, copies INTEGER NOT NULL, position INTEGER NOT NULL
            ) STRICT""",
    """CREATE TABLE file_pending_folders (
                folder INTEGER PRIMARY KEY, copies INTEGER NOT NULL, after TEXT NOT NULL
            ) STRICT""",
)
