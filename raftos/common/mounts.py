"""Reads Linux's mount table, which also has the bind mounts that `os.path.ismount` misses."""

from __future__ import annotations

import errno
import os
import re
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

MOUNT_TABLE = Path("/proc/self/mountinfo")


class _Mount(NamedTuple):
    """Some fields of a line of proc_pid_mountinfo(5)."""

    id: bytes
    parent: bytes
    device: bytes
    root: bytes
    """The directory of the filesystem that appears at `point`."""
    point: bytes
    kind: bytes
    """The filesystem's type, which follows the optional fields."""


def require_no_mount(root: str | Path, allowed: Iterable[Path] = ()) -> None:
    """Raise OSError if a filesystem is mounted in a tree, other than exactly at an `allowed` path.

    Deleting the tree would empty that filesystem.
    """
    if Path(root).is_symlink():  # A deletion does not follow it.
        return
    prefix = _resolved(root) + b"/"
    exempt = set(map(_resolved, allowed))
    for point in (mount.point for mount in _mounts()):
        if (point + b"/").startswith(prefix) and point not in exempt:
            raise OSError(errno.EBUSY, f"{os.fsdecode(point)} is a mount point; unmount it")


def mount_points() -> set[bytes]:
    """Return the mount points, except of directories that are bound onto themselves. Raises OSError."""
    mounts = {mount.id: mount for mount in _mounts()}
    return {mount.point for mount in mounts.values() if not _is_self_bound(mount, mounts.get(mount.parent))}


def filesystem_type(path: str | Path) -> str:
    """Return the type of the filesystem at a path, such as `ext4`; empty if the system does not say."""
    wanted = _resolved(path) + b"/"
    with suppress(OSError):  # Only Linux has the table.
        above = [mount for mount in _mounts() if wanted.startswith(mount.point.rstrip(b"/") + b"/")]
        if above:  # Of several at one point, the last covers the others.
            return os.fsdecode(max(reversed(above), key=lambda mount: len(mount.point)).kind)
    return ""


def _is_self_bound(mount: _Mount, parent: _Mount | None) -> bool:
    if parent is None or parent.device != mount.device:
        return False
    covered = os.path.join(parent.root, os.path.relpath(mount.point, parent.point))  # noqa: PTH118 - bytes
    return os.path.normpath(covered) == mount.root


def _mounts() -> list[_Mount]:
    lines = MOUNT_TABLE.read_bytes().split(b"\n")[:-1]
    return list(map(_parse, lines))


def _parse(line: bytes) -> _Mount:
    mount_id, parent, device, root, point = line.split(b" ")[:5]
    kind = line.partition(b" - ")[2].partition(b" ")[0]
    return _Mount(mount_id, parent, device, _unescaped(root), _unescaped(point), kind)


def _unescaped(field: bytes) -> bytes:
    return re.sub(rb"\\([0-7]{3})", lambda escape: bytes([int(escape[1], 8)]), field)


def _resolved(path: str | Path) -> bytes:
    return os.fsencode(os.path.realpath(path))
