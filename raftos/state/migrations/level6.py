"""The schema changes of feature level 6.

The `backup_*` views are all that a client needs to back up a state of any format. A later step that changes
their tables must redefine them with the same columns.
"""

ACTIONS = (
    """CREATE VIEW backup_state AS SELECT cluster_id, applied_index, state_hash,
        (SELECT files FROM file_folders WHERE id = 0) AS files, (SELECT count(*) FROM secrets) AS secrets
    FROM machine""",
    "CREATE VIEW backup_chunks AS SELECT hash, bytes, grp FROM file_chunks WHERE revision > 0",
    """CREATE VIEW backup_store_keys AS SELECT DISTINCT id FROM secret_keys
    WHERE id = (SELECT id FROM secret_keys ORDER BY revision DESC LIMIT 1)
        OR id IN (SELECT key_id FROM secrets)""",
    # The concatenated chunk hashes of each content, in one row or several. A segment's id is its content's
    # followed by 10 bits, and a multipart content consists of its parts' contents.
    """CREATE VIEW backup_contents AS SELECT id >> 10 AS content, hashes FROM file_segments
    UNION ALL SELECT whole, hashes FROM file_parts
        CROSS JOIN file_segments ON id BETWEEN content << 10 AND (content << 10) + 1023""",
    # Every file version in the tree or the trash. A folder has the kind 1, and its entry ends in a slash.
    """CREATE VIEW backup_versions AS WITH RECURSIVE paths (id, path) AS (
        SELECT 0, '/'
        UNION ALL SELECT subject, path || CASE kind WHEN 1 THEN '/' ELSE '' END FROM file_trash
        UNION ALL SELECT e.id, p.path || e.name FROM paths AS p
            CROSS JOIN file_entries AS e ON e.parent = p.id WHERE substr(p.path, -1) = '/'
    ) SELECT path, version, content FROM paths CROSS JOIN file_versions ON file = id
    WHERE substr(path, -1) <> '/'""",
    "CREATE TABLE file_quotas (path TEXT PRIMARY KEY, quota INTEGER, charged INTEGER) STRICT, WITHOUT ROWID",
    """CREATE TABLE file_charges (
        subject INTEGER, version INTEGER, path TEXT, bytes INTEGER, PRIMARY KEY (subject, version, path)
    ) STRICT, WITHOUT ROWID""",
    # `ended` is the revision at which a transfer ended.
    "CREATE TABLE transfers (id INTEGER PRIMARY KEY, ended INTEGER, record BLOB NOT NULL) STRICT",
    # Inodes: the way from a number or a content to its path, folder times and owners, and file locks
    "ALTER TABLE file_entries ADD COLUMN inode INTEGER",
    "CREATE INDEX file_entries_inode ON file_entries (inode) WHERE inode IS NOT NULL",
    "CREATE INDEX file_entries_id ON file_entries (id)",
    "CREATE INDEX file_versions_content ON file_versions (content)",
    "CREATE INDEX file_trash_subject ON file_trash (subject)",
    *(f"ALTER TABLE file_folders ADD COLUMN {column} INTEGER" for column in ("changed_us", "uid", "gid")),
    """CREATE TABLE inode_holders (
        token INTEGER PRIMARY KEY, name TEXT NOT NULL UNIQUE, seen_ms INTEGER NOT NULL
    ) STRICT""",
    """CREATE TABLE inode_locks (
        number INTEGER, token INTEGER, sequence INTEGER NOT NULL, ranges BLOB NOT NULL,
        PRIMARY KEY (number, token)
    ) STRICT, WITHOUT ROWID""",
    "CREATE INDEX inode_locks_token ON inode_locks (token)",
    """CREATE VIRTUAL TABLE chat_spellings
        USING fts5 (part, text, content = '', columnsize = 0, tokenize = 'ascii')""",
    "INSERT INTO chat_spellings (chat_spellings, rank) VALUES ('automerge', 8)",
    "INSERT INTO chat_spellings (chat_spellings, rank) VALUES ('crisismerge', 64)",
)
