"""The directory `.raftos-sync`, with which a two-way sync marks its directory and each disk inside that.

It holds the disk's id and trash, and at the top also the records and a lock. So all of them move, vanish and
roll back together with the files. The functions block.
"""

from __future__ import annotations

import errno
import os
import stat
from contextlib import suppress
from pathlib import Path

from raftos.client.files.excludes import SYNC_FOLDER
from raftos.common.durable import sync_folder, write_file

ID_FILE = "id"
ID_MTIME_S = 1_000_000_000
"""Any time that FAT can store. If the id's ctime equals it, the filesystem has no ctime of its own."""


def is_marked(directory: Path) -> bool:
    """Whether a directory has a writable marker with an id."""
    return is_writable(directory) and bool(read_id(directory))


def is_writable(directory: Path) -> bool:
    """Whether this user may write into a directory's marker, which in a partial copy may lack its id."""
    marker = directory / SYNC_FOLDER
    return not os.path.islink(marker) and os.access(marker, os.W_OK)  # noqa: PTH114 - never raises


def read_id(directory: Path) -> str:
    """Return the random id of a directory's marker, which a copy has too; empty if there is none."""
    with suppress(OSError):
        return (directory / SYNC_FOLDER / ID_FILE).read_text("ascii", "replace")
    return ""


def mark(directory: Path) -> None:
    """Create the marker, for the users who may write the directory. Raises OSError."""
    marker = directory / SYNC_FOLDER
    if marker.is_symlink():
        raise OSError(errno.ELOOP, "it is a symbolic link")
    if not read_id(directory):
        marker.mkdir(0o700, exist_ok=True)
        with suppress(OSError):  # Some filesystems have no modes.
            marker.chmod(_marker_mode(directory.stat().st_mode))
        write_shared(marker / ".gitignore", b"*\n")
        write_shared(marker / ID_FILE, os.urandom(16).hex().encode())
        os.utime(marker / ID_FILE, (ID_MTIME_S, ID_MTIME_S))
        sync_folder(directory)
    if not is_marked(directory):
        raise OSError(errno.EACCES, "it is not writable")


def _marker_mode(mode: int) -> int:
    """Return the marker's mode, given its directory's. In a sticky directory, it is private."""
    shared = 0
    if mode & stat.S_IWGRP:
        shared |= stat.S_IRWXG
    if mode & stat.S_IWOTH:
        shared |= stat.S_IRWXO
    if mode & stat.S_ISVTX:
        shared = 0
    return stat.S_IRWXU | shared | mode & stat.S_ISGID


def write_shared(file: Path, content: bytes) -> None:
    """Replace a file durably, for all who may enter its marker. Raises OSError."""
    write_file(file, content)
    _share(file)


def create_shared(file: Path) -> None:
    """Create an empty file for all who may enter its marker, unless it exists. Raises OSError."""
    with suppress(FileExistsError):
        file.touch(exist_ok=False)
        _share(file)


def _share(file: Path) -> None:
    with suppress(OSError):  # Some filesystems have no modes.
        file.chmod(0o666)
