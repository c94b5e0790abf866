"""Identifies the two sides of a sync, so that others at the same paths can be told from the recorded ones.

Device numbers are not recorded, because they can change at each boot. The functions block.
"""

from __future__ import annotations

import ctypes
import os
import struct
import sys
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

import msgspec

from raftos.client.files.dir_sync import marker
from raftos.client.files.excludes import SYNC_FOLDER
from raftos.common.mounts import filesystem_type
from raftos.common.portable import IS_LINUX
from raftos.state.tally import EPOCH_MS, REVISIONS_PER_MS

AT_FDCWD = -100
STATX_BTIME = 0x800
_STATX = struct.Struct("=I76xqI164x")
"""`struct statx` of statx(2): the mask of the fields that are set, and the birth time."""
_LASTING_FSID = frozenset({"btrfs", "ext2", "ext3", "ext4"})
"""These derive `f_fsid` from their UUID, and btrfs also from the subvolume. Others use the device number."""
DAY_S = 86_400
"""FAT stores local times, so another time zone moves them by less than this."""
_GONE = "gone"
"""Equals no disk's id."""


class Place(msgspec.Struct, frozen=True):
    """What identifies the two sides. The keys of its dictionaries are tops, as in `disks`."""

    identity: str
    """The directory's birth time or inode number."""
    mounts: frozenset[bytes]
    """The mount point of the directory's own disk. Without `disks`, also those inside it."""
    folder: int | None
    """The stored folder's inode number, if it exists."""
    path: bytes = b""
    inode: int = 0
    """With `identity`, it finds the directory after a rename. Directories can share a birth time."""
    history: int | None = None
    """The cluster's, if its members say. It changes with a recovery."""
    is_marked: bool = False
    """Whether `disks` has the ids of markers."""
    disks: dict[str, str] = {}
    """The id of the directory, and of each disk inside it. The records of 0.12.0 have none."""
    generations: dict[str, int] = {}
    """How often the record has changed, as each marked disk inside has noted it. A rollback lowers that."""
    unconfirmed: dict[str, str] = {}
    """The former disks whose files no upload has yet been allowed to delete."""

    def disk_at(self, top: str) -> str:
        """Return what stays while the same disk is at a top, even if the directory is built again."""
        return self.disks.get(top, "") if top else max(self.mounts, key=len).hex()


class Site:
    """A local directory, as one record sees it. `mounts` is from `mounts_around`."""

    def __init__(self, directory: Path, record_name: str, mounts: set[Path]) -> None:
        self._root = directory.resolve()
        self._record_name = record_name
        self._mounts = mounts

    def locate(
        self, tops: Iterable[str], *, is_marked: bool, folder: int | None, history: int | None
    ) -> Place:
        """Return the place, with those of `tops` at which a disk is mounted. Raises OSError."""
        root = self._root
        inside = [top for top in tops if top and self._is_mount(root / top[1:])]
        marked = [top for top in inside if is_marked and marker.read_id(root / top[1:])]
        inode = root.stat().st_ino
        return Place(
            # Linux reuses inode numbers immediately, and FAT has no lasting ones.
            identity=birth_time(root) or str(inode),
            mounts=frozenset({os.fsencode(self._mount_of(root))}),
            folder=folder,
            path=os.fsencode(root),
            inode=inode,
            history=history,
            is_marked=is_marked and os.path.lexists(root / SYNC_FOLDER),
            disks={top: self._id_of(root / top[1:], is_marked=is_marked) for top in ("", *inside)},
            generations={top: self._read_generation(top) for top in marked},
        )

    def _is_mount(self, path: Path) -> bool:
        return path in self._mounts or os.path.ismount(path)

    def _mount_of(self, path: Path) -> Path:
        return next((each for each in (path, *path.parents) if self._is_mount(each)), path)

    def _id_of(self, directory: Path, *, is_marked: bool) -> str:
        """Return a text that a rename keeps, and a copy does not: that may be incomplete."""
        random_id = marker.read_id(directory) if is_marked else ""
        if not random_id:
            return _unmarked_id(directory)
        file = directory / SYNC_FOLDER / marker.ID_FILE
        status = file.stat()
        if abs(status.st_ctime - marker.ID_MTIME_S) < DAY_S:  # As on FAT, where a copy has the same times.
            return f"{random_id} {os.fsencode(directory.relative_to(self._mount_of(directory))).hex()}"
        # A copy made of hard links has the same file, but in another directory.
        return f"{random_id} {birth_time(file) or status.st_ctime_ns} {birth_time(file.parent)}"

    def _generation_file(self, top: str) -> Path:
        return self._root / top[1:] / SYNC_FOLDER / f"{self._record_name}.generation"

    def _read_generation(self, top: str) -> int:
        with suppress(OSError, ValueError):
            return int(self._generation_file(top).read_bytes())
        return 0

    def advance(self, place: Place) -> Place:
        """Note on each marked disk inside that the record is about to change, and return the new place."""
        generations = dict(place.generations)
        for top, generation in place.generations.items():
            with suppress(OSError):  # It is read-only or full.
                with suppress(FileNotFoundError):  # It was unmounted, so it misses this change.
                    marker.write_shared(self._generation_file(top), str(generation + 1).encode())
                generations[top] = generation + 1
        return msgspec.structs.replace(place, generations=generations)


def _unmarked_id(directory: Path) -> str:
    kind = filesystem_type(directory)
    # The first write to a directory of a container's image changes its birth time.
    birth = None if kind == "overlay" else birth_time(directory)
    fsid = 0
    if sys.platform == "linux" and kind in _LASTING_FSID:
        fsid = os.statvfs(directory).f_fsid
    return f"{birth or directory.stat().st_ino} {fsid}"


def recorded_tops(place: Place) -> set[str]:
    """Return the tops at which a place had a disk."""
    root = _path(place.path)
    inside = [each for each in map(_path, place.mounts) if root in each.parents]
    return {"", *place.disks, *(f"/{each.relative_to(root).as_posix()}" for each in inside)}


def with_disks(former: Place, place: Place) -> Place:
    """Complete a place of 0.12.0 with the ids of the disks that are still at their paths."""
    if former.disks:
        return former
    root = _path(former.path)
    disks = {top: place.disks.get(top, _GONE) for top in recorded_tops(former)}
    if former.identity != place.identity:
        disks[""] = _GONE
    above = frozenset(each for each in former.mounts if root not in _path(each).parents)
    return msgspec.structs.replace(former, disks=disks, mounts=above)


def with_history(former: Place, history: int | None, recorded_ms: float) -> Place:
    """Give a place of 0.12.0 another history than the present one, if that began after it was recorded."""
    if former.history is None and history and EPOCH_MS + history / REVISIONS_PER_MS > recorded_ms:
        return msgspec.structs.replace(former, history=0)
    return former


def replaced_tops(former: Place, place: Place) -> set[str]:
    """Return the tops at which the directory or the disk is not the recorded one, or was rolled back."""
    tops = {top for top in former.disks | place.disks if former.disks.get(top) != place.disks.get(top)}
    tops |= {top for top, count in former.generations.items() if place.generations.get(top, 0) < count}
    if not place.is_marked and former.disk_at("") != place.disk_at(""):
        tops.add("")
    return tops


def has_moved_to(place: Place, directory: Path) -> bool:
    """Whether the recorded directory has been renamed to this one."""

    def is_recorded(path: Path) -> bool:
        return birth_time(path) == place.identity and path.stat().st_ino == place.inode

    # A snapshot or a bind mount looks the same, but the original is then still there.
    return is_recorded(directory) and not is_recorded(_path(place.path))


def _path(encoded: bytes) -> Path:
    return Path(os.fsdecode(encoded))


def birth_time(path: Path) -> str | None:
    """Return when an entry was created, if Linux and its filesystem say so."""
    statx = getattr(ctypes.CDLL(None), "statx", None) if IS_LINUX else None
    buffer = ctypes.create_string_buffer(_STATX.size)
    if statx is None or statx(AT_FDCWD, os.fsencode(path), 0, STATX_BTIME, buffer):
        return None
    mask, seconds, nanoseconds = _STATX.unpack(buffer.raw)
    return f"{seconds}.{nanoseconds:09}" if mask & STATX_BTIME and seconds else None
