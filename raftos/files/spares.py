"""Finds what a user's jobs can spare in a full quota: older checkpoints, and outputs of stopped attempts."""

import sqlite3
from collections import defaultdict

from raftos.launcher.layout import (
    CHECKPOINT_FILE,
    CHECKPOINT_FOLDER,
    INTERRUPTED_MARKER,
    OUTPUT_FOLDER,
    REJECTED_FILE,
    SPARE_FILE,
    packs_folder,
)
from raftos.state.domains.files import Open
from raftos.state.domains.files.queries import open_file
from raftos.state.domains.files.retention import current
from raftos.state.domains.files.tree import find

MAX_ATTEMPTS = 5_000
"""Only the newest jobs are searched, so that the search does not hold the event loop."""
MAX_OUTPUTS = 500
"""For the same reason, only the oldest of their stopped attempts are measured."""
_ATTEMPTS = """
SELECT job.name || task.name AS task, attempt.name, attempt.id
FROM (SELECT name, id FROM file_entries WHERE parent = :runs ORDER BY id DESC LIMIT :limit) AS job
CROSS JOIN file_entries AS task ON task.parent = job.id
CROSS JOIN file_entries AS attempt ON attempt.parent = task.id LIMIT :limit
"""
_OUTPUTS = f"""
SELECT attempt.task, attempt.name,
    EXISTS (SELECT 1 FROM file_entries WHERE parent = attempt.id AND name = :interrupted)
FROM ({_ATTEMPTS}) AS attempt
CROSS JOIN file_entries AS folder ON folder.parent = attempt.id AND folder.name = :output
"""  # noqa: S608 - constants
_ARCHIVES = f"""
SELECT attempt.task, attempt.name, archive.name, archive.id FROM ({_ATTEMPTS}) AS attempt
CROSS JOIN file_entries AS folder ON folder.parent = attempt.id AND folder.name = :folder
CROSS JOIN file_entries AS archive
    ON archive.parent = folder.id AND archive.name IN (:newest, :spare, :rejected)
"""  # noqa: S608 - constants
_VALUES = {
    "limit": MAX_ATTEMPTS,
    "folder": f"{CHECKPOINT_FOLDER}/",
    "newest": CHECKPOINT_FILE,
    "spare": SPARE_FILE,
    "rejected": REJECTED_FILE,
    "output": f"{OUTPUT_FOLDER}/",
    "interrupted": f"{INTERRUPTED_MARKER}/",
}


def find_spares(db: sqlite3.Connection, root: str) -> dict[tuple[str, ...], int]:
    """Return the size of each spare in a user's folder, by its paths. A task's newest checkpoint is none."""
    runs = find(db, f"{root}/runs").folder
    if runs is None:
        return {}
    by_task: dict[str, list[tuple[bool, int, str, int]]] = defaultdict(list)
    for task, attempt, name, file in db.execute(_ARCHIVES, {**_VALUES, "runs": runs.number}):
        number = attempt.removesuffix("/")
        if number.isdecimal():
            path = f"{root}/runs/{task}{attempt}{CHECKPOINT_FOLDER}/{name}"
            by_task[task].append((name == CHECKPOINT_FILE, int(number), path, file))
    sizes: dict[tuple[str, ...], int] = {}
    for archives in by_task.values():
        *older, (has_newest, _, newest, _) = sorted(archives)
        for _, _, path, file in older if has_newest else ():
            size_bytes = current(db, file).size_bytes
            packs = _packs_of(db, path)
            folder = find(db, packs).folder
            if folder and packs != _packs_of(db, newest):  # Just before a commit, both are the same.
                sizes[path, packs] = size_bytes + folder.size_bytes
            else:
                sizes[path,] = size_bytes
    return sizes


def _packs_of(db: sqlite3.Connection, index: str) -> str:
    return packs_folder(index.rpartition("/")[0], open_file(db, Open(index)).sha256)


def find_stopped_outputs(db: sqlite3.Connection, root: str, within: str) -> dict[str, int]:
    """Return the size of the outputs that are no task's result, by attempt's folder, newest job first.

    Such an attempt was interrupted, or a later one has stored outputs. Its path starts with `within`.
    """
    runs = find(db, f"{root}/runs").folder
    if runs is None:
        return {}
    by_task: dict[str, list[tuple[int, str, bool]]] = defaultdict(list)
    for task, attempt, is_interrupted in db.execute(_OUTPUTS, {**_VALUES, "runs": runs.number}):
        number = attempt.removesuffix("/")
        path = f"{root}/runs/{task}{number}"
        if number.isdecimal() and path.startswith(within):
            by_task[task].append((int(number), path, is_interrupted))
    stopped = []
    for attempts in by_task.values():
        (_, latest, is_interrupted), *earlier = sorted(attempts, reverse=True)
        if is_interrupted:
            stopped.append(latest)
        stopped += [path for _, path, _ in earlier]
    folders = {path: find(db, f"{path}/{OUTPUT_FOLDER}").folder for path in stopped[-MAX_OUTPUTS:]}
    return {path: folder.size_bytes for path, folder in folders.items() if folder}
