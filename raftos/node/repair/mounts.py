"""Finds the filesystem of a directory, to tell an unmounted volume from an empty one."""

from __future__ import annotations

import os
import re
from contextlib import suppress
from pathlib import Path

MOUNTED = Path("/proc/self/mounts")
FSTAB = Path("/etc/fstab")


def mount_of(path: Path) -> tuple[str, str]:
    """Return the mount point and the device that hold a path, which need not exist."""
    return max(_mounts_above(path, MOUNTED).items(), default=("/", "unknown"))


def unmounted(path: Path) -> str | None:
    """Return a mount point above `path` that /etc/fstab lists, and that is not mounted."""
    return min(_mounts_above(path, FSTAB).keys() - _mounts_above(path, MOUNTED).keys() - {"/"}, default=None)


def _mounts_above(path: Path, table: Path) -> dict[str, str]:
    """Return the devices of the mount points above `path` in a mount table, by mount point."""
    found = {}
    real = Path(os.path.realpath(path))
    with suppress(OSError):
        for fields in map(bytes.split, table.read_bytes().splitlines()):
            if len(fields) > 1 and not fields[0].startswith(b"#"):
                point = re.sub(rb"\\([0-3][0-7]{2})", lambda code: bytes([int(code[1], 8)]), fields[1])
                mount = Path(os.fsdecode(point))
                if real.is_relative_to(mount):
                    found[os.fsencode(mount).decode(errors="replace")] = fields[0].decode(errors="replace")
    return found
