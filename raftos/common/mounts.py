"""Finds mount points in a directory tree, because deleting the tree would empty their filesystems."""

from __future__ import annotations

import errno
import os
import re
from collections.abc import Iterable
from pathlib import Path

MOUNT_TABLE = Path("/proc/self/mountinfo")


def require_no_mount(root: str | Path, allowed: Iterable[Path] = ()) -> None:
    """Raise OSError if a filesystem is mounted in a tree, other than exactly at an `allowed` path."""
    if Path(root).is_symlink():  # A deletion does not follow it.
        return
    prefix = _resolved(root) + b"/"
    exempt = set(map(_resolved, allowed))
    for line in MOUNT_TABLE.read_bytes().split(b"\n")[:-1]:
        point = re.sub(rb"\\([0-7]{3})", lambda escape: bytes([int(escape[1], 8)]), line.split(b" ")[4])
        if (point + b"/").startswith(prefix) and point not in exempt:
            raise OSError(errno.EBUSY, f"{os.fsdecode(point)} is a mount point; unmount it")


def _resolved(path: str | Path) -> bytes:
    return os.fsencode(os.path.realpath(path))
