"""The path at which instances on the host find a volume: that of its first directory, on any node.

`volume_paths` has a row for each copy. `replaces` is the previous copy, if no instance can still use that.
"""

from __future__ import annotations

import sqlite3

from raftos.state.domains.agents import VOLUME_ROOT
from raftos.state.domains.agents.domain import find_agent
from raftos.state.domains.volumes.types import Volume

_SAVE = "REPLACE INTO volume_paths (directory, path, replaces) VALUES (?, ?, ?)"


def root_of(db: sqlite3.Connection, node: str) -> str:
    """Return the directory in which a node keeps its volumes.

    It is empty for a node that has not reported one, and so neither links paths nor encrypts moves.
    """
    return agent.labels.get(VOLUME_ROOT, "") if (agent := find_agent(db, node)) else ""


def paths_of(db: sqlite3.Connection, directory: str) -> tuple[str, str]:
    """A copy's first path, and the copy that it replaces; each empty if unknown."""
    row = db.execute("SELECT path, replaces FROM volume_paths WHERE directory = ?", (directory,)).fetchone()
    return row or ("", "")


def pin_path(db: sqlite3.Connection, volume: Volume) -> None:
    """Record a volume's current directory as its permanent path, unless it has one."""
    if (root := root_of(db, volume.node)) and not paths_of(db, volume.directory)[0]:
        db.execute(_SAVE, (volume.directory, f"{root}/{volume.directory}", ""))


def pass_on_path(db: sqlite3.Connection, volume: Volume, directory: str) -> bool:
    """Give a new copy the volume's path, and return whether that is known."""
    pin_path(db, volume)
    path = paths_of(db, volume.directory)[0]
    agent = find_agent(db, volume.node)
    replaces = f"{root_of(db, volume.node)}/{volume.directory}" if agent and agent.state == "alive" else ""
    db.execute(_SAVE, (directory, path, replaces))
    return bool(path)
