"""Stores chunks of 64 KiB or more, one file each, atomically and durably.

    drafts/N                 a chunk being written; leftovers are deleted at the next start
    chunks/AB/ABCD...        raw content, named by its hash in hex
    chunks/AB/ABCD....lz4    compressed content

A chunk is written with direct I/O from aligned memory, fsynced and renamed, and then its directory is
fsynced. Only then does `has` report it, because an upload may rely on the answer, and an unsynced rename can
be lost in a power failure.

Other fsyncs on the same disk, above all the journal's, wait behind all writes in flight. So chunks are
written in 1 MiB pieces, one piece at a time across all threads: an fsync then waits for 1 MiB instead of 16.

| crash                          | leaves                                                             |
|--------------------------------|--------------------------------------------------------------------|
| before the rename              | a draft, which is deleted                                          |
| before the directory's fsync   | the complete chunk; `has` fsyncs the directory before reporting it |
"""

from __future__ import annotations

import errno
import fcntl
import os
import re
import threading
import time
from collections.abc import Iterator
from contextlib import suppress
from itertools import count
from pathlib import Path
from typing import NamedTuple

from raftos.chunks.blocks import BLOCK_BYTES, BlockHashes
from raftos.chunks.buffers import PAGE_BYTES, Buffers
from raftos.chunks.content import NAME_BYTES, Content, Damaged, Missing, packed, verified
from raftos.common.durable import sync_folder

PACKED = ".lz4"
PIECE_BYTES = 1024 * 1024
"""The size of one disk write. Smaller writes use more CPU: 256 KiB writes twice as much as whole chunks."""

_HEX_NAME = re.compile("[0-9a-f]" * 2 * NAME_BYTES)


class ChunkFile(NamedTuple):
    read_s: float
    """When the chunk was stored or last read by a client: the file's mtime."""
    name: bytes
    size_bytes: int


class Large:
    """The chunks that have a file of their own. All methods block, and are thread-safe.

    Damaged replicas are moved to the directory `aside`, which must be on the same file system.
    """

    def __init__(self, folder: Path, aside: Path, buffers: Buffers) -> None:
        self._buffers = buffers
        self._aside = aside
        self._drafts = folder / "drafts"
        self._folder = folder / "chunks"
        self._numbers = count()
        self._writing = threading.Lock()
        self._naming = threading.Lock()
        self._unsynced: set[bytes] = set()
        """Chunks whose directory entry may not be durable yet."""
        self._synced_parts: set[int] = set()
        """The subdirectories fsynced since startup. A crash may have left any other one unsynced."""
        make_folders(self._drafts, self._folder)
        for draft in self._drafts.iterdir():
            draft.unlink()
        self._subdirectories = self._list_subdirectories()
        """Those that should exist: raftos never removes one."""
        self._has_recreated = False
        """Whether a write has recreated one of them since the last `detect_removal`."""

    def keep(self, name: bytes, buffer: memoryview, size_bytes: int) -> None:
        """Store a chunk durably: the first `size_bytes` of a whole buffer. Raises OSError."""
        compressed = packed(buffer[:size_bytes])
        if compressed is None:
            self._keep(name, self._path(name), buffer, size_bytes)
            return
        other = self._buffers.take()
        try:
            other[: len(compressed)] = compressed
            self._keep(name, self._path(name, PACKED), other, len(compressed))
        finally:
            self._buffers.give(other)

    def _keep(self, name: bytes, path: Path, buffer: memoryview, size_bytes: int) -> None:
        draft = self._drafts / str(next(self._numbers))
        try:
            write(draft, buffer, size_bytes, self._writing)
            if name[0] not in self._synced_parts or not path.parent.exists():
                self._make_subdirectory(path.parent)
            with self._naming:
                self._unsynced.add(name)
                draft.replace(path)
        except BaseException:
            with suppress(OSError):
                draft.unlink(missing_ok=True)
            raise
        sync_folder(path.parent)  # On failure, `has` hides the chunk until it is stored again.
        self._synced_parts.add(name[0])
        self._unsynced.discard(name)

    def _make_subdirectory(self, directory: Path) -> None:
        with self._naming:
            if directory.name in self._subdirectories and not directory.exists():
                self._has_recreated = True
        make_folders(self._folder, directory)
        with self._naming:
            self._subdirectories.add(directory.name)

    def _list_subdirectories(self) -> set[str]:
        try:
            with os.scandir(self._folder) as entries:
                return {entry.name for entry in entries if entry.is_dir()}
        except FileNotFoundError:
            return set()

    def detect_removal(self) -> bool:
        """Return whether a directory of chunks was removed since the last call. Raises OSError."""
        with self._naming:
            present = self._list_subdirectories()
            was_removed = self._has_recreated or not present.issuperset(self._subdirectories)
            self._subdirectories = present
            self._has_recreated = False
        return was_removed

    def has(self, name: bytes) -> bool:
        """Whether the chunk is durably stored."""
        path = self._existing_path(name)
        if path is None or name in self._unsynced:
            return False
        if name[0] not in self._synced_parts:
            sync_folder(path.parent)
            self._synced_parts.add(name[0])
        return True

    def read(self, name: bytes, buffer: memoryview) -> Content:
        """Read and verify a chunk with direct I/O. The returned content may or may not be in `buffer`.

        Chunks written with direct I/O are not in the page cache, and bypassing it is two or three times as
        fast. Raises Missing or Damaged; a damaged replica is set aside.
        """
        path = self._existing_path(name) or self._path(name)
        try:
            descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        except FileNotFoundError:
            raise Missing(f"chunk {name.hex()} is not on this disk") from None
        try:
            size_bytes = read(descriptor, buffer)
            return verified(name, buffer[:size_bytes], is_packed=path.suffix == PACKED)
        except (OSError, Damaged) as error:
            self._set_aside(path, os.fstat(descriptor).st_ino)
            raise Damaged(f"the copy of chunk {name.hex()} on this disk is damaged: {error}") from error
        finally:
            os.close(descriptor)

    def read_part(self, name: bytes, buffer: memoryview, part: range, hashes: BlockHashes) -> Content | None:
        """Read and verify only the blocks around a byte range, and return that range, in `buffer`.

        Returns None if the chunk is missing, compressed or damaged: `read` handles those.
        """
        blocks = hashes.around(part)
        # Direct I/O needs whole pages, also at the end of the file.
        room = buffer[: -(-len(blocks) // BLOCK_BYTES) * BLOCK_BYTES]
        try:
            with self._path(name).open("rb", buffering=0) as file:
                content = room[: read(file.fileno(), room, blocks.start)]
        except OSError:
            return None
        if not hashes.match(blocks, content):
            return None
        return content[part.start - blocks.start : part.stop - blocks.start]

    def _set_aside(self, path: Path, inode: int) -> None:
        """Move a damaged chunk file to quarantine, unless an intact file has replaced it meanwhile."""
        with self._naming, suppress(FileNotFoundError):
            if path.stat().st_ino == inode:
                path.replace(self._aside / path.name)

    def remove(self, name: bytes) -> None:
        """Delete a chunk. The deletion is not synced, so a power failure may undo it."""
        for suffix in ("", PACKED):
            self._path(name, suffix).unlink(missing_ok=True)

    def names(self, part: int) -> list[bytes]:
        """The chunk names whose first byte is `part`."""
        try:
            return list(names_in(self._folder / f"{part:02x}"))
        except FileNotFoundError:
            return []

    def any_name(self) -> bytes | None:
        present = self._list_subdirectories()
        parts = (part for part in range(256) if f"{part:02x}" in present)
        return next((name for part in parts for name in self.names(part)), None)

    def files(self, part: int) -> Iterator[ChunkFile]:
        """Yield the read time, name and size of each chunk whose first byte is `part`."""
        for name in self.names(part):
            if status := self._stat(name):
                yield ChunkFile(status.st_mtime, name, status.st_size)

    def size_of(self, name: bytes) -> int:
        """The size in bytes of the chunk's file; 0 for a missing chunk."""
        return status.st_size if (status := self._stat(name)) else 0

    def read_time_s(self, name: bytes) -> float:
        return status.st_mtime if (status := self._stat(name)) else 0.0

    def record_read(self, name: bytes, precision_s: float) -> None:
        """Set the chunk's last-read time (its mtime) to now, unless that is less than `precision_s` old."""
        if abs(time.time() - self.read_time_s(name)) >= precision_s and (path := self._existing_path(name)):
            os.utime(path)

    def is_present(self) -> bool:
        """Whether the chunk directory is there; False once its disk is unmounted, locked or replaced."""
        return self._drafts.is_dir()

    def _stat(self, name: bytes) -> os.stat_result | None:
        for suffix in ("", PACKED):
            with suppress(FileNotFoundError):
                return self._path(name, suffix).stat()
        return None

    def _path(self, name: bytes, suffix: str = "") -> Path:
        text = name.hex()
        return self._folder / text[:2] / f"{text}{suffix}"

    def _existing_path(self, name: bytes) -> Path | None:
        text = name.hex()
        for suffix in ("", PACKED):
            try:  # Every missing small chunk is looked up here too, and a Path costs more than the call.
                os.stat(f"{self._folder}/{text[:2]}/{text}{suffix}")  # noqa: PTH116
            except (FileNotFoundError, NotADirectoryError):
                continue
            return self._path(name, suffix)
        return None


def make_folders(*folders: Path) -> None:
    """Create directories but not their parents, to avoid writing at an unmounted disk's mount point."""
    for folder in folders:
        folder.mkdir(0o700, exist_ok=True)
        sync_folder(folder.parent)


def names_in(folder: Path) -> set[bytes]:
    """The chunks in a directory; other files are ignored. Raises OSError."""
    with os.scandir(folder) as entries:
        found = {entry.name.removesuffix(PACKED) for entry in entries}
    return {bytes.fromhex(text) for text in found if _HEX_NAME.fullmatch(text)}


def read_aside(aside: Path, name: bytes, buffer: memoryview) -> int:
    """Read a copy that was set aside as damaged. Returns its size if it is intact after all, or 0."""
    for suffix in ("", PACKED):
        with suppress(OSError, Damaged):
            content = verified(name, (aside / f"{name.hex()}{suffix}").read_bytes(), is_packed=bool(suffix))
            buffer[: len(content)] = content
            return len(content)
    return 0


def write(file: Path, buffer: memoryview, size_bytes: int, lock: threading.Lock) -> None:
    """Write a new file from the start of an aligned buffer, and fsync it. Raises OSError.

    Direct I/O needs whole pages, so the last one is padded and then truncated. Each piece is written under
    `lock`.
    """
    whole = -(-size_bytes // PAGE_BYTES) * PAGE_BYTES
    buffer[size_bytes:whole] = bytes(whole - size_bytes)
    descriptor = os.open(file, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
    try:
        direct = _bypass_cache(descriptor)
        done = 0
        while done < whole:
            try:
                with lock:
                    done += os.pwrite(descriptor, buffer[done : min(done + PIECE_BYTES, whole)], done)
            except OSError as error:
                if not direct or error.errno != errno.EINVAL:
                    raise
                direct = _use_cache(descriptor)
        if whole != size_bytes:
            os.ftruncate(descriptor, size_bytes)
        os.fdatasync(descriptor)
    finally:
        os.close(descriptor)


def read(descriptor: int, buffer: memoryview, start: int = 0) -> int:
    """Read as much of a file as fits into an aligned buffer, and return the byte count. Raises OSError."""
    size_bytes = min(max(0, os.fstat(descriptor).st_size - start), len(buffer))
    direct = _bypass_cache(descriptor)
    done = 0
    while done < size_bytes:
        try:
            got = os.preadv(descriptor, [buffer[done:]], start + done)
        except OSError as error:
            if not direct or error.errno != errno.EINVAL:
                raise
            direct = _use_cache(descriptor)
            continue
        if not got:
            break
        done += got
    return min(done, size_bytes)


def _bypass_cache(descriptor: int) -> bool:
    """Enable O_DIRECT, and return whether that worked; tmpfs and some network file systems reject it."""
    try:
        fcntl.fcntl(descriptor, fcntl.F_SETFL, fcntl.fcntl(descriptor, fcntl.F_GETFL) | os.O_DIRECT)
    except OSError:
        return False
    return True


def _use_cache(descriptor: int) -> bool:
    fcntl.fcntl(descriptor, fcntl.F_SETFL, fcntl.fcntl(descriptor, fcntl.F_GETFL) & ~os.O_DIRECT)
    return False
