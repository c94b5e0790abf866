"""Deletes directory trees."""

from __future__ import annotations

import errno
import os
import re
import shutil
from pathlib import Path


def require_no_mount(root: str | Path) -> None:
    """Raise OSError if a filesystem is mounted in a tree, because deleting the tree would empty it."""
    prefix = os.fsencode(os.path.realpath(root)) + b"/"
    for line in Path("/proc/self/mountinfo").read_bytes().split(b"\n")[:-1]:
        point = re.sub(rb"\\([0-7]{3})", lambda escape: bytes([int(escape[1], 8)]), line.split(b" ")[4])
        if (point + b"/").startswith(prefix):
            raise OSError(errno.EBUSY, f"{os.fsdecode(point)} is a mount point; unmount it")


def remove_tree(root: Path) -> None:
    """Delete a tree if it exists, even one with read-only directories. Raises OSError."""
    require_no_mount(root)
    for parent, folders, _ in os.walk(root) if os.geteuid() else ():
        for folder in (Path(parent, name) for name in folders):
            if not folder.is_symlink():
                folder.chmod(0o700)
    if os.path.lexists(root):
        shutil.rmtree(root)
