"""Tells an unmounted or locked directory from an empty one."""

import errno
import os
from pathlib import Path

from .system import run


def is_unmounted(path: Path) -> bool:
    """Whether a link, /etc/fstab or a mount unit puts `path` on a filesystem that is missing."""
    if any(each.is_symlink() and not each.exists() for each in (path, *path.parents)):
        return True
    real = path.resolve()
    candidates = {str(each) for each in (real, *real.parents)} - _mount_points("--kernel") - {"/"}
    if not candidates:
        return False
    if candidates & _mount_points("--fstab"):
        return True
    units = run("systemd-escape", "--path", "--suffix=mount", *candidates).stdout.split()
    return "enabled" in run("systemctl", "show", "--value", "--property=UnitFileState", *units).stdout.split()


def _mount_points(table: str) -> set[str]:
    listed = run("findmnt", table, "--list", "--noheadings", "--output=TARGET", check=False).stdout
    return {os.path.normpath(line) for line in listed.splitlines()}


def is_locked(path: Path) -> bool:
    """Whether `path` is in a directory whose fscrypt key is missing, where no name can be found."""
    try:
        os.close(os.open(nearest_existing(path), os.O_TMPFILE | os.O_WRONLY, 0o600))
    except OSError as error:
        return error.errno == errno.ENOKEY
    return False


def is_volatile(path: Path) -> bool:
    """Whether `path` is on a filesystem that a reboot empties."""
    kind = run("stat", "--file-system", "--format=%T", nearest_existing(path)).stdout.strip()
    return kind in {"tmpfs", "ramfs"}


def device_of(path: Path) -> str:
    """Identify the filesystem of `path`. Unlike `st_dev`, this is the same for all subvolumes of btrfs."""
    listed = run("findmnt", "--noheadings", "--output=MAJ:MIN", "--target", nearest_existing(path)).stdout
    return listed.split()[-1]


def nearest_existing(path: Path) -> Path:
    return next(each for each in (path, *path.parents) if each.exists())
