"""Chooses the copies of task output (`task_output.py`) that give way to other files in a full quota."""

import sqlite3

from raftos.launcher.layout import JOBS_FOLDER, LOGS_FOLDER
from raftos.state.domains.files import List, Policy, queries
from raftos.state.domains.files.tree import find, rules_of


def to_evict(path: str, size_bytes: int, db: sqlite3.Connection) -> list[str] | None:
    """The oldest copies that are in an upload's way. None if no copies can be the cause of a rejection."""
    folder = "/".join([*path.split("/")[:3], LOGS_FOLDER])
    is_job_file = path.startswith(f"{JOBS_FOLDER}/") and not path.startswith(folder)
    if not (is_job_file and (spot := find(db, folder)).folder):
        return None
    room, left, chosen = queries.policy(db, Policy(path)).room_bytes, spot.folder.size_bytes, []
    if room is None or room >= size_bytes:
        return []
    if room + left < size_bytes or (above := rules_of(spot.chain).room_bytes) is None or room < above:
        return None  # It is too large anyway, or the full quota does not count the copies.
    copies = [each for each in queries.list_folder(db, List(folder)).items if each.name.isdecimal()]
    for each in sorted(copies, key=lambda each: int(each.name)):
        if room < size_bytes + left:  # Concurrent uploads need room too.
            chosen.append(f"{folder}/{each.name}")
            room, left = room + each.size_bytes, left - each.size_bytes
    return chosen
