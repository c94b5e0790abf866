"""Finds the filesystems of a local tree, and what each can store. The functions block.

A **top** is the name at which a disk begins: that of the root, or of a mount point inside the tree.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Container
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from raftos.client.files.dir_sync.marker import is_marked
from raftos.client.files.excludes import SYNC_FOLDER
from raftos.client.files.trees import Tree, lineage, path_problem
from raftos.common.mounts import filesystem_type, mount_points
from raftos.common.part_files import new_part
from raftos.common.portable import IS_WINDOWS

_NATIVE = frozenset({"btrfs", "ext2", "ext3", "ext4", "f2fs", "overlay", "tmpfs", "xfs"})
"""These need no probe."""
_FAT_LIKE = frozenset({"exfat", "fuseblk", "msdos", "vfat"})
"""These are assumed to ignore modes if they cannot be probed."""
_FOREIGN = _FAT_LIKE | {"9p", "cifs", "ntfs", "ntfs3", "smb3", "vboxsf"}
"""Even a one-way sync probes these, although it should leave no trace in its directory."""
_NETWORK = frozenset({"9p", "ceph", "cifs", "fuse", "nfs", "nfs4", "smb3", "vboxsf"})
_PROBED_MODES = (0o600, 0o640)
"""Two, because a mount's fixed mode may be one of them."""


class Disk(NamedTuple):
    kind: str = ""
    """The filesystem's type; empty where the system does not say."""
    keeps_modes: bool = True
    ignores_case: bool = False

    @property
    def is_remote(self) -> bool:
        """Whether other hosts may write there, of which this kernel learns nothing."""
        return self.kind.partition(".")[0] in _NETWORK

    @property
    def shows_mapped_writes(self) -> bool:
        """Whether the first write through a new memory map always changes a file's times."""
        return self.kind != "tmpfs"


def top_of(name: str, tops: Container[str]) -> str:
    """Return the top of an entry's disk."""
    return next((each for each in lineage(name) if each in tops), "")


def mounts_around(directory: Path) -> set[Path]:
    """Return the mount points above, at and inside a directory, if the system lists them."""
    root = directory.resolve()
    with suppress(OSError):  # Only Linux has the table.
        points = {Path(os.fsdecode(each)) for each in mount_points()}
        return {each for each in points if each.is_relative_to(root) or root.is_relative_to(each)}
    return set()


def find_disks(directory: Path, tree: Tree, mounts: set[Path], *, may_write: bool) -> dict[str, Disk]:
    """Return the disks of a listed directory by their tops. `mounts` is from `mounts_around`."""
    root = directory.resolve()
    listed = {f"/{each.relative_to(root).as_posix()}" for each in mounts if root in each.parents}
    inside = (tree.mounts | listed) & tree.nodes.keys()
    existing = next(each for each in (root, *root.parents) if os.path.lexists(each))
    disks = {"": probe(existing, may_write=may_write)}
    for top in inside:
        if tree.nodes[top].is_folder and not path_problem(top):
            disks[top] = probe(root / top[1:], may_write=may_write)
    return disks


def probe(directory: Path, *, may_write: bool) -> Disk:
    """Try what a directory's filesystem does with a temporary file."""
    kind = filesystem_type(directory)
    if IS_WINDOWS or kind in _NATIVE:
        return Disk(kind)
    with suppress(OSError):
        if is_marked(directory):
            return _try_file(kind, directory / SYNC_FOLDER)
        if may_write or kind in _FOREIGN:
            before = directory.stat()
            disk = _try_file(kind, directory)
            with suppress(OSError):  # Or each upload would send the directory's new time.
                os.utime(directory, ns=(before.st_atime_ns, before.st_mtime_ns))
            return disk
    return Disk(kind, keeps_modes=kind not in _FAT_LIKE)


def _try_file(kind: str, directory: Path) -> Disk:
    file = new_part(directory / "probe")
    file.touch(exist_ok=False)
    try:
        keeps_modes = all(_takes_mode(file, mode) for mode in _PROBED_MODES)
        return Disk(kind, keeps_modes, ignores_case=file.with_name(file.name.upper()).exists())
    finally:
        file.unlink()


def _takes_mode(file: Path, mode: int) -> bool:
    with suppress(OSError):
        file.chmod(mode)
    return stat.S_IMODE(file.stat().st_mode) == mode
