"""Copying, comparing, swapping and deleting directory trees. Links are not followed. All raise OSError."""

from __future__ import annotations

import ctypes
import errno
import filecmp
import os
import shutil
import stat
from collections.abc import Iterator
from pathlib import Path

from raftos.common.mounts import require_no_mount

_AT_FDCWD = -100
_RENAME_EXCHANGE = 2


def entries(root: Path) -> Iterator[tuple[Path, os.stat_result]]:
    """Relative paths, parents first. Sockets, pipes and devices hold no data and are left out."""
    require_no_mount(root)  # A bind mount can have the same device.
    pending = [Path()]
    device = root.lstat().st_dev
    while pending:
        status = (root / (path := pending.pop())).lstat()
        if status.st_dev != device:
            raise OSError(errno.EXDEV, "another filesystem is mounted there", str(root / path))
        if stat.S_IFMT(status.st_mode) in {stat.S_IFDIR, stat.S_IFREG, stat.S_IFLNK}:
            yield path, status
        if stat.S_ISDIR(status.st_mode):
            pending += [path / each.name for each in (root / path).iterdir()]


def copy(source: Path, target: Path) -> None:
    """Fill an empty directory durably, keeping owners, modes, times and hard links."""
    directories = []
    linked: dict[int, Path] = {}
    for path, status in entries(source):
        if stat.S_ISDIR(status.st_mode):
            (target / path).mkdir(0o700, exist_ok=True)
            directories.append((path, status))
        elif status.st_nlink > 1 and (first := linked.setdefault(status.st_ino, path)) != path:
            os.link(target / first, target / path, follow_symlinks=False)
        else:
            shutil.copyfile(source / path, target / path, follow_symlinks=False)
            _copy_attributes(source / path, target / path, status)
    for path, status in reversed(directories):
        _copy_attributes(source / path, target / path, status)
    descriptor = os.open(target, os.O_RDONLY)
    try:
        _call("syncfs", descriptor)
    finally:
        os.close(descriptor)


def verify(source: Path, target: Path) -> None:
    """Compare a copy with its original, byte for byte."""
    filecmp.clear_cache()
    for path, status in entries(source):
        original = source / path
        copied = target / path
        if stat.S_ISDIR(status.st_mode):
            is_equal = copied.is_dir()
        elif stat.S_ISLNK(status.st_mode):
            is_equal = original.readlink() == copied.readlink()
        else:
            is_equal = filecmp.cmp(original, copied, shallow=False)
        if not is_equal:
            raise OSError(errno.EIO, "the copy differs from the original; check the disk", str(copied))


def swap(one: Path, other: Path) -> None:
    """Exchange two names atomically."""
    _call("renameat2", _AT_FDCWD, bytes(one), _AT_FDCWD, bytes(other), _RENAME_EXCHANGE)


def delete(root: Path) -> None:
    require_no_mount(root)
    for path, status in entries(root) if os.geteuid() else ():
        if stat.S_ISDIR(status.st_mode):  # A task may have left a read-only one.
            (root / path).chmod(0o700)
    shutil.rmtree(root)


def _copy_attributes(source: Path, target: Path, status: os.stat_result) -> None:
    if os.geteuid() == 0:
        os.lchown(target, status.st_uid, status.st_gid)
    shutil.copystat(source, target, follow_symlinks=False)


def _call(function: str, *arguments: int | bytes) -> None:
    if getattr(ctypes.CDLL(None, use_errno=True), function)(*arguments):
        raise OSError(ctypes.get_errno(), f"{function}: {os.strerror(ctypes.get_errno())}")
