"""The schema changes of feature level 7."""

import sqlite3

_COUNT_QUEUED = """
INSERT INTO task_queues SELECT principal, iif(new.state < 2, 1, -1) FROM submissions
WHERE id = new.id >> 20 AND principal > 0
ON CONFLICT (principal) DO UPDATE SET queued = queued + excluded.queued
"""
_NOTE_ENDED = """
INSERT OR IGNORE INTO task_after_ended SELECT id FROM submissions
WHERE ended_ms IS NOT NULL AND EXISTS (SELECT 1 FROM task_after WHERE waits_for = id)
"""


def _count_queued_tasks(db: sqlite3.Connection) -> None:
    """Count each principal's tasks that have not started, which is a state below 2."""
    if not db.execute("SELECT 1 FROM sqlite_schema WHERE name = 'tasks'").fetchone():
        return
    for statement in (
        "CREATE TABLE task_queues (principal INTEGER PRIMARY KEY, queued INTEGER NOT NULL) STRICT",
        """INSERT INTO task_queues SELECT principal, count(*)
        FROM tasks CROSS JOIN submissions ON submissions.id = tasks.id >> 20
        WHERE state < 2 AND principal > 0 GROUP BY principal""",
        f"CREATE TRIGGER task_added AFTER INSERT ON tasks WHEN new.state < 2 BEGIN {_COUNT_QUEUED}; END",
        f"""CREATE TRIGGER task_moved AFTER UPDATE OF state ON tasks WHEN (old.state < 2) != (new.state < 2)
        BEGIN {_COUNT_QUEUED}; END""",
        """CREATE TRIGGER task_queue_emptied AFTER UPDATE ON task_queues WHEN new.queued = 0
        BEGIN DELETE FROM task_queues WHERE principal = new.principal; END""",
    ):
        db.execute(statement)


def _index_ended_tasks(db: sqlite3.Connection) -> None:
    """Add the table of ended tasks that others still wait for, and the triggers that maintain it."""
    if not db.execute("SELECT 1 FROM sqlite_schema WHERE name = 'tasks'").fetchone():
        return
    for statement in (
        "CREATE TABLE task_after_ended (waits_for INTEGER PRIMARY KEY) STRICT",
        _NOTE_ENDED,
        f"""CREATE TRIGGER dependency_ended AFTER UPDATE OF ended_ms ON submissions
        WHEN new.ended_ms IS NOT NULL BEGIN {_NOTE_ENDED} AND id = new.id; END""",
        f"""CREATE TRIGGER dependency_added AFTER INSERT ON task_after
        BEGIN {_NOTE_ENDED} AND id = new.waits_for; END""",
        """CREATE TRIGGER dependency_settled AFTER DELETE ON task_after
        WHEN NOT EXISTS (SELECT 1 FROM task_after WHERE waits_for = old.waits_for)
        BEGIN DELETE FROM task_after_ended WHERE waits_for = old.waits_for; END""",
        """CREATE INDEX submissions_disposable ON submissions (key, ended_ms)
        WHERE key IS NULL AND ended_ms IS NOT NULL""",
    ):
        db.execute(statement)


def _begin_moving_values(db: sqlite3.Connection) -> None:
    """Mark all keys as unmoved, so that later commands move their large values to `kv_values`."""
    if db.execute("SELECT 1 FROM sqlite_schema WHERE name = 'kv'").fetchone():
        db.execute("INSERT INTO kv_unmoved SELECT '' FROM kv LIMIT 1")


LATER_ACTIONS = (
    "CREATE TABLE kv_values (key TEXT PRIMARY KEY, value BLOB NOT NULL) STRICT",
    "CREATE TABLE kv_unmoved (first TEXT PRIMARY KEY) STRICT, WITHOUT ROWID",
    _begin_moving_values,
    _index_ended_tasks,
    """CREATE TABLE volume_paths (directory TEXT PRIMARY KEY, path TEXT NOT NULL, replaces TEXT NOT NULL)
    STRICT, WITHOUT ROWID""",
)
"""The first commits with level 7 lacked these, so opening their state runs them."""
ACTIONS = (_count_queued_tasks, *LATER_ACTIONS)
