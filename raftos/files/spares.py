"""Finds the spare checkpoints of a user's jobs (`launcher/task_store.py`), which give way in a full quota."""

import sqlite3
from collections import defaultdict

from raftos.launcher.layout import CHECKPOINT_FILE, CHECKPOINT_FOLDER, REJECTED_FILE, SPARE_FILE
from raftos.state.domains.files.retention import current
from raftos.state.domains.files.tree import find

MAX_ATTEMPTS = 5_000
"""Only the newest jobs are searched, so that the search does not hold the event loop."""
_ARCHIVES = """
SELECT attempt.task, attempt.name, archive.name, archive.id FROM (
    SELECT job.name || task.name AS task, attempt.name, attempt.id
    FROM (SELECT name, id FROM file_entries WHERE parent = :runs ORDER BY id DESC LIMIT :limit) AS job
    CROSS JOIN file_entries AS task ON task.parent = job.id
    CROSS JOIN file_entries AS attempt ON attempt.parent = task.id LIMIT :limit
) AS attempt
CROSS JOIN file_entries AS folder ON folder.parent = attempt.id AND folder.name = :folder
CROSS JOIN file_entries AS archive
    ON archive.parent = folder.id AND archive.name IN (:newest, :spare, :rejected)
"""
_VALUES = {
    "limit": MAX_ATTEMPTS,
    "folder": f"{CHECKPOINT_FOLDER}/",
    "newest": CHECKPOINT_FILE,
    "spare": SPARE_FILE,
    "rejected": REJECTED_FILE,
}


def find_spares(db: sqlite3.Connection, root: str) -> dict[str, int]:
    """Return the size of each spare in a user's folder, by path. A task's newest checkpoint is no spare."""
    runs = find(db, f"{root}/runs").folder
    if runs is None:
        return {}
    by_task: dict[str, list[tuple[bool, int, str, int]]] = defaultdict(list)
    for task, attempt, name, file in db.execute(_ARCHIVES, {**_VALUES, "runs": runs.number}):
        number = attempt.removesuffix("/")
        if number.isdecimal():
            path = f"{root}/runs/{task}{attempt}{CHECKPOINT_FOLDER}/{name}"
            by_task[task].append((name == CHECKPOINT_FILE, int(number), path, file))
    sizes = {}
    for archives in by_task.values():
        *older, (has_newest, *_) = sorted(archives)
        if has_newest:
            sizes.update({path: current(db, file).size_bytes for _, _, path, file in older})
    return sizes
