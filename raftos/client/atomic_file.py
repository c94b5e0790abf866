"""Atomic replacement of a local file through FILE.raftos.part, by one writer at a time.

The writer locks the part file until it is renamed or deleted. The lock is released when the process exits, so
an unlocked part file is stale and is replaced. Renaming and deleting work by path, so they are done only
while the path still refers to the locked file: another process may have replaced it between open and lock.

Errors from writing to an open file carry no path; this module adds it.

Only regular files are replaced. Replacing a device would destroy it and fill the filesystem that holds it.
"""

from __future__ import annotations

import io
import os
import stat
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, BinaryIO

from raftos.common import durable
from raftos.common.durable import part_of
from raftos.common.portable import lock_file
from raftos.errors import Conflict, InvalidInput

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer

_KINDS = {
    stat.S_IFDIR: "a directory",
    stat.S_IFIFO: "a FIFO",
    stat.S_IFSOCK: "a socket",
    stat.S_IFLNK: "a symbolic link",
}


def place_of(file: Path) -> Path:
    """Return the path to replace: `file`, or its target if it is a symlink. Raises InvalidInput, OSError."""
    _require_regular(file, follow=True)
    return Path(os.path.realpath(file)) if file.is_symlink() else file


@contextmanager
def begun(target: Path) -> Iterator[BinaryIO]:
    """Create and lock an empty part file for `target`; delete it on exit unless `put_in_place` was called.

    Only its owner can ever read it. Raises Conflict (another process is writing it), InvalidInput (the part's
    path is not a regular file), OSError.
    """
    part = part_of(target)
    with io.BufferedWriter(_Part(part, "wb", opener=lambda *_: _create_locked(part, target))) as opened:
        try:
            yield opened
        finally:  # Clean up on cancellation too, so that no partial file remains.
            if sys.platform == "win32":
                # The delete fails if the part file was already renamed, or another writer has it open.
                with suppress(OSError):
                    opened.raw.close()
                    part.unlink()
            elif _is_same_file(part, opened.fileno()):
                part.unlink()


def sync(opened: BinaryIO, target: Path) -> None:
    """Flush and fsync the part file. Raises OSError."""
    opened.flush()
    with _errors_with_path(part_of(target)):
        os.fsync(opened.fileno())


def put_in_place(opened: BinaryIO, target: Path) -> None:
    """Rename the part file to `target`. Raises Conflict if it was removed or replaced, and OSError."""
    part = part_of(target)
    if not _is_same_file(part, opened.fileno()):
        raise Conflict(f"{part} was removed or replaced meanwhile; {target} is unchanged, try again")
    if sys.platform == "win32":  # Windows cannot rename an open file.
        opened.close()
    part.replace(target)


def sync_folder(target: Path) -> None:
    """Fsync the directory of `target` to make the rename durable. Raises OSError."""
    with _errors_with_path(target.parent):
        durable.sync_folder(target.parent)


class _Part(io.FileIO):
    def write(self, data: ReadableBuffer, /) -> int:
        with _errors_with_path(self.name):
            return super().write(data)


@contextmanager
def _errors_with_path(path: object) -> Iterator[None]:
    """Add `path` to an OSError that the block raises."""
    try:
        yield
    except OSError as error:
        raise OSError(error.errno, error.strerror, str(path)) from error


def _require_regular(path: Path, *, follow: bool) -> None:
    """Raise InvalidInput if `path` exists and is not a regular file."""
    try:
        mode = path.stat(follow_symlinks=follow).st_mode
    except FileNotFoundError:
        return
    if not stat.S_ISREG(mode):
        kind = _KINDS.get(stat.S_IFMT(mode), "a device")
        raise InvalidInput(f"{path} is {kind}, not a regular file; choose another path, nothing was changed")


def _create_locked(part: Path, target: Path) -> int:
    """Create and lock a new part file, replacing a stale one, and return its descriptor."""
    while True:
        _remove_stale(part, target)
        with suppress(FileExistsError):  # Another process created the part file first.
            descriptor = os.open(part, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
            if _lock(descriptor) and _is_same_file(part, descriptor):
                return descriptor
            # Another process treated the new part file as stale before this process could lock it.
            os.close(descriptor)


def _remove_stale(part: Path, target: Path) -> None:
    """Delete a part file that no process has locked. Raises Conflict if one has."""
    _require_regular(part, follow=False)
    # Windows cannot delete an open file, so keeping the part file open serves as the lock.
    if sys.platform == "win32":
        try:
            part.unlink(missing_ok=True)
        except PermissionError:
            raise _in_progress(target) from None
        return
    try:
        descriptor = os.open(part, os.O_WRONLY | os.O_NONBLOCK | os.O_NOFOLLOW)
    except FileNotFoundError:
        return
    try:
        if not _lock(descriptor):
            raise _in_progress(target)
        if _is_same_file(part, descriptor):
            part.unlink()
    finally:
        os.close(descriptor)


def _in_progress(target: Path) -> Conflict:
    """Return the error for a target that another process is writing."""
    return Conflict(
        f"another save to {target} is in progress; wait for it to finish, or save to another file"
    )


def _lock(descriptor: int) -> bool:
    """Try to lock a file, and return False if another process holds the lock."""
    try:
        if sys.platform != "win32":
            lock_file(descriptor)
    except BlockingIOError:
        return False
    # The filesystem does not support locks; the inode check before the rename still detects a race.
    except OSError:
        return True
    return True


def _is_same_file(part: Path, descriptor: int) -> bool:
    """Whether the path `part` still refers to the open file."""
    try:
        return os.path.samestat(part.lstat(), os.fstat(descriptor))
    except FileNotFoundError:
        return False
