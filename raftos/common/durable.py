"""Crash-safe file operations: after a power failure, a file has either its old or its new content."""

from __future__ import annotations

import errno
import os
import sys
from collections.abc import Callable, Collection
from pathlib import Path

import msgspec

DRAFT = ".new"
"""The suffix of the temporary file that an atomic write fills and then renames over its target."""
PART = ".raftos.part"
"""The same beside a user's files, where FILE.new or FILE.part may be one of them."""
MAX_NAME_BYTES = 255
MAX_SINGLE_SYNCS = 16
"""More files are synced with their whole filesystem, which also waits for the writes of other programs."""


def part_of(file: Path) -> Path:
    """The temporary file for `file` in a directory that may have a user's files."""
    name = os.fsencode(file.name)[: MAX_NAME_BYTES - len(PART)]
    return file.with_name(name.decode(sys.getfilesystemencoding(), "ignore") + PART)


def write_file(file: Path, content: bytes, *, among_user_files: bool = False) -> None:
    """Replace a file's content atomically and durably, with mode 0600.

    Raises OSError, such as on a full disk; the file is then unchanged and the temporary file is removed.
    After a crash the file has the old or the new content.
    """
    draft = part_of(file) if among_user_files else file.with_name(file.name + DRAFT)
    draft.unlink(missing_ok=True)
    try:
        with open(draft, "xb", opener=lambda name, flags: os.open(name, flags, 0o600)) as opened:
            opened.write(content)
            opened.flush()
            os.fsync(opened.fileno())
        draft.replace(file)
    except BaseException:  # Remove the temporary file on any error, including Ctrl-C.
        draft.unlink(missing_ok=True)
        raise
    sync_folder(file.parent)


def write_json(file: Path, value: object, *, among_user_files: bool = False) -> None:
    """Write `value` as indented JSON, atomically and durably like `write_file`."""
    content = msgspec.json.format(msgspec.json.encode(value), indent=2) + b"\n"
    write_file(file, content, among_user_files=among_user_files)


def make_folder(folder: Path) -> None:
    """Create a directory (mode 0700) and its parents, and make their entries durable. Raises OSError.

    An existing directory is synced too, because its creator may have crashed before syncing it.
    """
    missing = [each for each in (folder, *folder.parents) if not each.exists()]
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    for each in missing or [folder]:
        sync_folder(each.parent)


def sync_folder(folder: Path) -> None:
    """Fsync a directory, to make its created, renamed and removed entries durable. Raises OSError."""
    if sys.platform == "win32":  # Windows cannot open a directory to sync it.
        return
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def sync_paths(paths: Collection[Path]) -> None:
    """Make files and directories durable, as far as their filesystem supports that. Raises OSError."""
    if sys.platform == "linux" and len(paths) > MAX_SINGLE_SYNCS:
        folders = {path.parent for path in paths}
        for folder in {each.stat().st_dev: each for each in folders}.values():
            _sync(folder, sync_filesystem)
    else:
        for path in paths:
            _sync(path, os.fsync)


def sync_filesystem(descriptor: int) -> None:
    """Linux's syncfs(2). Raises OSError, also for a write error since the descriptor was opened."""
    import ctypes

    if ctypes.CDLL(None, use_errno=True).syncfs(descriptor):
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


def _sync(path: Path, call: Callable[[int], None]) -> None:
    try:
        if sys.platform == "win32":
            descriptor = os.open(path, os.O_RDWR)
        else:  # A named pipe must not wait for a writer.
            descriptor = os.open(path, os.O_RDONLY | os.O_NONBLOCK)
    except PermissionError:  # It is write-only; on Windows, it is read-only or a directory.
        if sys.platform != "win32":
            os.sync()
        return
    try:
        call(descriptor)
    except OSError as error:
        if error.errno not in {errno.EINVAL, errno.ENOTSUP, errno.ENOSYS}:
            raise OSError(error.errno, error.strerror, str(path)) from error
    finally:
        os.close(descriptor)
