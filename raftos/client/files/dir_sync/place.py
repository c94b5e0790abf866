"""Tells the directory and the folder that a sync has recorded from others at the same paths.

A file that is missing from another directory, or from the mount point of an unmounted disk, was not deleted.
Device numbers are not recorded, because they can change at each boot.
"""

from __future__ import annotations

import asyncio
import ctypes
import os
import struct
from contextlib import suppress
from pathlib import Path

import msgspec

from raftos.client.core import Core
from raftos.client.files.dir_sync.types import Options
from raftos.client.files.trees import Tree
from raftos.common.mounts import mount_points
from raftos.common.portable import IS_LINUX
from raftos.state.domains.inodes import LocatedInode, LookupInode

AT_FDCWD = -100
STATX_BTIME = 0x800
_STATX = struct.Struct("=I76xqI164x")
"""`struct statx` of statx(2): the mask of the fields that are set, and the birth time."""


class Place(msgspec.Struct, frozen=True):
    """What identifies the two sides."""

    identity: str
    """The directory's birth time or inode number."""
    mounts: frozenset[bytes]
    """The absolute mount points of the directory's own disk, and of those inside it."""
    folder: int | None
    """The stored folder's inode number, if it exists."""
    path: bytes = b""
    inode: int = 0
    """With `identity`, it finds the directory after a rename. Directories can share a birth time."""


async def place_of(core: Core, options: Options, local: Tree) -> Place:
    """Return the place of a sync whose directory has been listed. Raises OSError, RaftosError."""
    inode = (await core.query(LookupInode(options.remote.rstrip("/") or "/"), LocatedInode)).inode
    return await asyncio.to_thread(_place_of, options.local, local, None if inode is None else inode.number)


def _place_of(directory: Path, tree: Tree, folder: int | None) -> Place:
    root = directory.resolve()
    listed = _listed_mounts()
    own = next((each for each in (root, *root.parents) if _is_mount(os.fsencode(each), listed)), root)
    names = {os.fsdecode(each).removeprefix(str(root)) for each in listed if root in _path(each).parents}
    inside = [root / name[1:] for name in tree.mounts | (names & tree.nodes.keys())]
    inode = root.stat().st_ino
    # Linux reuses inode numbers immediately, and FAT has no lasting ones.
    identity = birth_time(root) or str(inode)
    return Place(identity, frozenset(map(os.fsencode, [own, *inside])), folder, os.fsencode(root), inode)


def has_moved_to(place: Place, directory: Path) -> bool:
    """Whether the recorded directory has been renamed to this one. Blocks."""

    def is_recorded(path: Path) -> bool:
        return birth_time(path) == place.identity and path.stat().st_ino == place.inode

    # A snapshot or a bind mount looks the same, but the original is then still there.
    return is_recorded(directory) and not is_recorded(_path(place.path))


def unmounted(place: Place) -> set[bytes]:
    """Return the recorded mount points that are none any longer. Blocks."""
    listed = _listed_mounts()
    return {each for each in place.mounts if not _is_mount(each, listed)}


def _listed_mounts() -> set[bytes]:
    with suppress(OSError):  # Only Linux has the table.
        return mount_points()
    return set()


def _is_mount(path: bytes, listed: set[bytes]) -> bool:
    return path in listed or os.path.ismount(_path(path))  # On Windows, it fails with bytes.


def _path(encoded: bytes) -> Path:
    return Path(os.fsdecode(encoded))


def name_of(mount: bytes, directory: Path) -> str:
    """Return the name of a mount point in a directory; that of the root if it is not inside."""
    path = _path(mount)
    root = directory.resolve()
    return f"/{path.relative_to(root).as_posix()}" if root in path.parents else ""


def birth_time(path: Path) -> str | None:
    """Return when an entry was created, if Linux and its filesystem say so."""
    statx = getattr(ctypes.CDLL(None), "statx", None) if IS_LINUX else None
    buffer = ctypes.create_string_buffer(_STATX.size)
    if statx is None or statx(AT_FDCWD, os.fsencode(path), 0, STATX_BTIME, buffer):
        return None
    mask, seconds, nanoseconds = _STATX.unpack(buffer.raw)
    return f"{seconds}.{nanoseconds:09}" if mask & STATX_BTIME and seconds else None
