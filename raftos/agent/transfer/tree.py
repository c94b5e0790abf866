"""Reads a directory tree whose owner may be changing it, without following a link out of it."""

from __future__ import annotations

import errno
import os
import stat
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from blake3 import blake3

DIGEST_BYTES = 16
MIN_BLOCK_BYTES = 64 * 1024
MAX_BLOCKS = 2**17
COPY_BYTES = 1 << 20
_PROTECTED_LINKS = Path("/proc/sys/fs/protected_hardlinks")

Extent = tuple[int, int]
"""An offset and a length."""
Omitted = dict[str, str]
"""The kinds of things that were not copied, each with one path as an example."""


class TransferError(Exception):
    """A failure to show to the user."""


class Entry(NamedTuple):
    name: str
    status: os.stat_result
    handle: str
    """A path that leads to this very inode until the walk continues."""
    first_name: str = ""
    """For a hard link: the name under which the file came earlier."""
    symlink_target: str = ""


def walk(root: Path) -> Iterator[Entry]:
    """Yield `.` and everything below it, parents first."""
    first_names: dict[tuple[int, int], str] = {}
    if not stat.S_ISDIR((top := root.lstat()).st_mode):
        raise TransferError(f"{root} is not a directory")

    def visit(parent: int | None, base: str, name: str) -> Iterator[Entry]:
        """Yield the entry `base` of the directory `parent`, and everything below it."""
        try:
            descriptor = os.open(base, os.O_PATH | os.O_NOFOLLOW, dir_fd=parent)
        except FileNotFoundError:
            return
        try:
            status = os.fstat(descriptor)
            handle = f"/proc/self/fd/{descriptor}"
            if stat.S_ISDIR(status.st_mode):
                yield Entry(name, status, handle)
                for child in sorted(os.listdir(handle)):  # noqa: PTH208 - only the names are needed
                    yield from visit(descriptor, child, f"{name}/{child}")
            elif stat.S_ISLNK(status.st_mode):
                yield Entry(name, status, handle, symlink_target=os.readlink("", dir_fd=descriptor))
            elif status.st_nlink > 1 and stat.S_ISREG(status.st_mode):
                if status.st_uid != top.st_uid and _PROTECTED_LINKS.read_bytes().strip() == b"0":
                    raise TransferError(f"{name!r} is a hard link to another user's file; remove it")
                first = first_names.setdefault((status.st_dev, status.st_ino), name)
                yield Entry(name, status, handle, "" if first == name else first)
            else:
                yield Entry(name, status, handle)
        finally:
            os.close(descriptor)

    return visit(None, str(root), ".")


def block_size(size_bytes: int) -> int:
    """Return the block size for a file of this size, so that it has at most `MAX_BLOCKS` blocks."""
    return MIN_BLOCK_BYTES * (1 + size_bytes // (MIN_BLOCK_BYTES * MAX_BLOCKS))


def data_blocks(file: int, size_bytes: int, block_bytes: int) -> Iterator[int]:
    """Yield the numbers of a file's blocks that are not entirely holes."""
    number = 0
    try:
        while (start := os.lseek(file, number * block_bytes, os.SEEK_DATA)) < size_bytes:
            end = max(start + 1, min(size_bytes, os.lseek(file, start, os.SEEK_HOLE)))
            number = -(-end // block_bytes)
            yield from range(start // block_bytes, number)
    except OSError as error:
        if error.errno != errno.ENXIO:  # That means: no data follows.
            raise


def read_extent(file: int, offset: int, length: int) -> Iterator[bytes]:
    """Yield exactly `length` bytes from `offset`; zeros stand for what the file has lost meanwhile."""
    end = offset + length
    while count := min(COPY_BYTES, end - offset):
        yield (data := os.pread(file, count, offset) or bytes(count))
        offset += len(data)


def digests(file: int, size_bytes: int, block_bytes: int) -> bytes:
    """The concatenated digests of a file's blocks. That of a block of zeros is zero, like that of a hole."""
    found = bytearray(DIGEST_BYTES * -(-size_bytes // block_bytes))
    for number in data_blocks(file, size_bytes, block_bytes):
        digest = blake3()
        is_zero = True
        offset = number * block_bytes
        for data in read_extent(file, offset, min(block_bytes, size_bytes - offset)):
            digest.update(data)
            is_zero = is_zero and not data[0] and data == bytes(len(data))
        if not is_zero:
            found[number * DIGEST_BYTES : (number + 1) * DIGEST_BYTES] = digest.digest(DIGEST_BYTES)
    return bytes(found)
