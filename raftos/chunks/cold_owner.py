"""Names the owner of a cold directory, so that a member finds it again after losing its hot disk.

Members may share a `cold_dir`. A cluster admits each name once, so a directory with a new member's cluster
and name was its predecessor's. Adoption renames the directory: a predecessor that returns cannot share it.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

import msgspec

from raftos.common.durable import write_json
from raftos.errors import UNDECODABLE

PREFIX = "raftos-cold-"
OWNER_FILE = "owner.json"


class ColdOwner(msgspec.Struct, frozen=True):
    cluster_id: str
    name: str
    member_id: str

    def succeeds(self, other: ColdOwner | None) -> bool:
        return other is not None and (self.cluster_id, self.name) == (other.cluster_id, other.name)


def owner_of(directory: Path) -> ColdOwner | None:
    """None if the directory is locked or unreadable, or was last used before version 0.8.0."""
    with suppress(OSError, *UNDECODABLE):
        return msgspec.json.decode((directory / OWNER_FILE).read_bytes(), type=ColdOwner)
    return None


def record_owner(directory: Path, owner: ColdOwner) -> None:
    if owner_of(directory) != owner:
        with suppress(OSError):  # A full disk must stay readable.
            write_json(directory / OWNER_FILE, owner)


def siblings_of(directory: Path) -> list[Path]:
    """The other cold directories in the same `cold_dir`. Raises OSError."""
    return sorted(each for each in directory.parent.glob(PREFIX + "[0-9a-f]" * 16) if each != directory)
