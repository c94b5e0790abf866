"""The step from format 12 to 13, which belongs to level 5."""

ACTIONS = (
    # Chat: the index for all scripts, with the merge settings of the first one, and deleted rooms
    """CREATE VIRTUAL TABLE chat_terms
        USING fts5 (part, text, content = '', columnsize = 0, tokenize = 'ascii')""",
    "INSERT INTO chat_terms (chat_terms, rank) VALUES ('automerge', 8)",
    "INSERT INTO chat_terms (chat_terms, rank) VALUES ('crisismerge', 64)",
    "CREATE TABLE chat_deleted (number INTEGER PRIMARY KEY) STRICT",
)
