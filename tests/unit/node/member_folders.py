"""Start options and data directories for tests of bootstrapping."""

from __future__ import annotations

from pathlib import Path

import msgspec

from raftos.config import Start, Voter
from raftos.host.retained import MEMBERSHIP
from raftos.node.bootstrap.folder import Folder

HOSTS = ("a:4001", "b:4001", "c:4001")


def start(folder: Path, **changes: object) -> Start:
    usual = Start(
        folder=str(folder),
        name="a",
        advertise="a:4001",
        listen="0.0.0.0:4001",
        seeds=HOSTS,
        secret_file=str(folder / "secret"),
        incarnation="pod-1",
    )
    return msgspec.structs.replace(usual, **changes)


def member(folder: Path) -> Folder:
    """Create the directory of a member that has run."""
    made = Folder(start(folder))
    own = Voter(made.own_id(), "a", "a:4002", "https://a:4001")
    made.save_membership("main", "c1", (own,), joined=False)
    for name in MEMBERSHIP:
        part = folder / "data" / name
        part.parent.mkdir(exist_ok=True)
        part.write_text("") if "." in name else part.mkdir()
    return made
