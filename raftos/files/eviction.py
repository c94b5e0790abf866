"""Chooses the spare checkpoints, stopped attempts' outputs and copies of logs that give way in a quota."""

import itertools
import sqlite3
from typing import TypeVar

from raftos.files.spares import find_spares, find_stopped_outputs
from raftos.launcher.layout import JOBS_FOLDER, LOGS_FOLDER, OUTPUT_FOLDER, RESULT_FILE
from raftos.state.domains.files import List, Policy, queries
from raftos.state.domains.files.tree import find, rules_of

Key = TypeVar("Key")


def to_evict(path: str, size_bytes: int, db: sqlite3.Connection) -> list[str] | None:
    """Return the paths to delete so that a job's upload fits its quota, spare checkpoints first.

    Returns None if no such path can be the cause of a rejection.
    """
    root = "/".join(path.split("/")[:3])
    logs = f"{root}/{LOGS_FOLDER}"
    if not path.startswith(f"{JOBS_FOLDER}/") or path.startswith(logs):
        return None
    room = queries.policy(db, Policy(path)).room_bytes
    if room is None:
        return [] if find(db, logs).folder else None
    if room >= size_bytes:
        return []
    full_folder = _innermost_full_folder(db, path, size_bytes - room)
    spares = {
        paths: size for paths, size in find_spares(db, root).items() if paths[0].startswith(full_folder)
    }
    spare_bytes = sum(spares.values())
    if room + spare_bytes >= size_bytes:
        return [*itertools.chain(*_oldest(spares, size_bytes, room))]
    stopped = find_stopped_outputs(db, root, full_folder)
    outputs = {attempt: size for attempt, size in stopped.items() if not path.startswith(f"{attempt}/")}
    chosen = [*itertools.chain(*spares)]
    for attempt in _oldest(outputs, size_bytes, room + spare_bytes):
        # A step's result goes first, because it says that the outputs are complete.
        chosen += [f"{attempt}/{RESULT_FILE}", f"{attempt}/{OUTPUT_FOLDER}"]
    needed_bytes = size_bytes - spare_bytes - sum(outputs.values())
    copies = [] if room >= needed_bytes else _oldest_copies(db, logs, needed_bytes, room)
    return None if copies is None else [*chosen, *copies]


def _oldest(sizes: dict[Key, int], size_bytes: int, room: int) -> list[Key]:
    """Choose paths from the end of `sizes` until an upload fits."""
    left = sum(sizes.values())
    chosen = []
    for name, size in reversed(sizes.items()):
        if room < size_bytes + left:  # Concurrent uploads need room too.
            chosen.append(name)
            room += size
            left -= size
    return chosen


def _innermost_full_folder(db: sqlite3.Connection, path: str, missing_bytes: int) -> str:
    """The innermost folder whose quota rejects an upload, with a trailing slash."""
    chain = find(db, path).chain
    needed_bytes = (rules_of(chain).room_bytes or 0) + missing_bytes
    depths = [
        at
        for at, folder in enumerate(chain)
        if folder.quota_bytes is not None and folder.size_bytes + needed_bytes > folder.quota_bytes
    ]
    return "/".join(path.split("/")[: max(depths, default=len(chain)) + 1]) + "/"


def _oldest_copies(db: sqlite3.Connection, folder: str, size_bytes: int, room: int) -> list[str] | None:
    """Choose the oldest copies of logs to delete for an upload; None if that cannot make it fit."""
    spot = find(db, folder)
    if spot.folder is None:
        return None
    left = spot.folder.size_bytes
    chosen = []
    if room + left < size_bytes or (above := rules_of(spot.chain).room_bytes) is None or room < above:
        return None  # It is too large anyway, or the full quota does not count the copies.
    copies = [each for each in queries.list_folder(db, List(folder)).items if each.name.isdecimal()]
    for each in sorted(copies, key=lambda each: int(each.name)):
        if room < size_bytes + left:  # Concurrent uploads need room too.
            chosen.append(f"{folder}/{each.name}")
            room = room + each.size_bytes
            left = left - each.size_bytes
    return chosen
