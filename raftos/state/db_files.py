"""Locates the current state database, and replaces it atomically.

    state.sqlite3          the initial database
    state-1.sqlite3        its replacement, and so on; the highest generation number is current
    *-wal, *-shm           SQLite's sidecar files of the database with the same prefix
    incoming.sqlite3       being extracted from a snapshot
    copy.sqlite3           being copied for a snapshot
    compacted.sqlite3      being copied for a compaction
    search/                the member's own search index (`search_index.py`)

A replacement gets a new generation number, so a single rename switches from the old state to the new one.
Removing the old files may be interrupted at any point; opening the state finishes it.

Reusing the file name would take several steps: a WAL must never lie beside a database that it does not belong
to, and SQLite removes a WAL by name when the last connection to the old file closes, which may be long after
the new file is in use. Numbers are never reused, so that removal cannot hit a live file.

Readers that have the old file open finish their queries in it, although it is unlinked.
"""

from __future__ import annotations

import re
from pathlib import Path

from raftos.common.durable import sync_folder

FIRST_NAME = "state.sqlite3"
INCOMING_NAME = "incoming.sqlite3"
COPY_NAME = "copy.sqlite3"
COMPACTED_NAME = "compacted.sqlite3"

_STATE = re.compile(r"state(?:-([1-9]\d*))?\.sqlite3")
_SIDECAR_SUFFIXES = ("-wal", "-shm", "-journal")


class Place:
    """The path of the current database. The state machine updates it; readers on any thread follow it."""

    def __init__(self, folder: Path, path: Path) -> None:
        self.folder = folder
        self.path = path
        self.damage: str | None = None
        """A description of the first corruption that any connection has found in the current database
        file.
        """

    def note_damage(self, path: Path | None, reason: object) -> None:
        """Record corruption found in `path`, if it is still the current database.

        A replaced database has lost its WAL, so it can look corrupt to a reader that still has it open.
        """
        if path == self.path and self.damage is None:
            self.damage = f"{self.path.name} is damaged ({reason})"


def generation(path: Path) -> int | None:
    """Return N for a database named `state-N.sqlite3`, 0 for `state.sqlite3`, and None for other files."""
    match = _STATE.fullmatch(path.name)
    return int(match[1] or 0) if match else None


def current_file(folder: Path) -> Path:
    """Return the path of the current state database, or the path at which to create the first one."""
    found = {number: path for path in folder.iterdir() if (number := generation(path)) is not None}
    return found[max(found)] if found else folder / FIRST_NAME


def put_in_place(folder: Path, incoming: Path) -> Path:
    """Durably make `incoming`, a closed and synced file in `folder`, the current state; return its new path.

    Raises OSError. After an error, either file may be current when the directory is opened again.
    """
    number = generation(current_file(folder))
    assert number is not None
    path = folder / f"state-{number + 1}.sqlite3"
    _remove_sidecars(path)
    incoming.rename(path)
    sync_folder(folder)
    return path


def clean(folder: Path, current: Path) -> None:
    """Remove the leftovers of interrupted work: older states and temporary copies. Raises OSError."""
    newest = generation(current)
    assert newest is not None
    for path in folder.iterdir():
        owner = path.with_name(_database_name(path.name))
        number = generation(owner)
        is_older = number is not None and number < newest
        if is_older or owner.name in {INCOMING_NAME, COPY_NAME, COMPACTED_NAME}:
            path.unlink(missing_ok=True)


def remove(path: Path) -> None:
    """Remove a database and its sidecar files, if they exist. Raises OSError."""
    path.unlink(missing_ok=True)
    _remove_sidecars(path)


def beside(path: Path, ending: str) -> Path:
    """Return the path of one of a database's sidecar files, such as `-wal`."""
    return path.with_name(path.name + ending)


def _database_name(name: str) -> str:
    """Return the name of the database that a file belongs to, by removing a sidecar's suffix."""
    for ending in _SIDECAR_SUFFIXES:
        name = name.removesuffix(ending)
    return name


def _remove_sidecars(path: Path) -> None:
    for ending in _SIDECAR_SUFFIXES:
        beside(path, ending).unlink(missing_ok=True)
