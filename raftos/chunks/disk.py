"""All chunks of one disk: immutable, named by their content, verified on every read.

Large chunks have a file each (`large.py`); small ones share SQLite files (`small.py`). A disk knows nothing
about the cluster: its callers decide which chunks are needed.

    DIR/drafts/  DIR/chunks/    large chunks
    DIR/small/                  small chunks
    DIR/damaged/                damaged large chunks, until an intact replica replaces them

`floor_bytes` of the file system stay free, because the journal and the state may share it. `keep` raises Full
instead of using that space; reads and deletions still work.
"""

from __future__ import annotations

import errno
import sqlite3
from collections.abc import Collection, Iterable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import contextmanager
from pathlib import Path

from raftos.chunks.blocks import BlockHashes
from raftos.chunks.buffers import Buffers
from raftos.chunks.content import Content, Full, HashMismatch, Missing, name_of
from raftos.chunks.large import PACKED, Large, make_folders, names_in, read_aside
from raftos.chunks.small import Small
from raftos.chunks.space import space_of
from raftos.common.durable import make_folder

SMALL_BYTES = 64 * 1024
"""Chunks smaller than this are stored as rows of shared SQLite files."""


class Disk:
    """The chunks in a directory. Methods are thread-safe, and block unless they return a future."""

    def __init__(self, folder: Path, buffers: Buffers, floor_bytes: int | None = None) -> None:
        self._folder = folder
        self._aside = folder / "damaged"
        self._directories = (folder, self._aside, folder / "drafts", folder / "chunks", folder / "small")
        self._buffers = buffers
        make_folder(self._aside)
        self._large = Large(folder, self._aside, buffers)
        space = space_of(folder)
        self.small = Small(folder / "small", space.capacity_bytes)
        self.capacity_bytes = space.capacity_bytes
        self.floor_bytes = space.floor_bytes if floor_bytes is None else floor_bytes

    def keep(self, name: bytes, buffer: memoryview, size_bytes: int, *, is_verified: bool = False) -> None:
        """Durably store the chunk in the first `size_bytes` of an aligned buffer.

        `is_verified` skips the hash check, if the caller has just done it. Raises HashMismatch, Full, and
        OSError for other disk errors.
        """
        content = buffer[:size_bytes]
        if size_bytes < SMALL_BYTES:
            self.keep_small([(name, content)]).result()
            return
        if not is_verified:
            _check(name, content)
        self._require_room(size_bytes)
        with _translate_disk_errors():
            self._large.keep(name, buffer, size_bytes)
        self._discard_damaged([name])

    def keep_small(self, chunks: Sequence[tuple[bytes, Content]]) -> Future[None]:
        """Store small chunks atomically, in a shared batch. The future completes once they are durable.

        Raises the errors of `keep`, either immediately or through the future.
        """
        for name, content in chunks:
            _check(name, content)
        self._require_room(sum(len(content) for _, content in chunks))
        done: Future[None] = Future()
        done.set_running_or_notify_cancel()  # The write cannot be cancelled.

        def end(written: Future[None]) -> None:
            try:
                with _translate_disk_errors():
                    written.result()
                self._discard_damaged([name for name, _ in chunks])
            except Exception as error:  # noqa: BLE001 - passed to the caller through the future
                done.set_exception(error)
            else:
                done.set_result(None)

        self.small.keep(chunks).add_done_callback(end)
        return done

    def has(self, names: Collection[bytes]) -> set[bytes]:
        """The subset of these chunks that is durably stored."""
        found = self.small.has(names)
        return found | {name for name in names if name not in found and self._large.has(name)}

    def peek(self, name: bytes) -> Content | None:
        """The content of a small chunk, if it is intact and can be read without waiting for a lock."""
        return self.small.peek(name)

    def read(self, name: bytes, buffer: memoryview) -> Content:
        """Read and verify a chunk. The returned content may or may not be in `buffer`, which is aligned.

        Raises Missing or Damaged; a damaged replica is set aside.
        """
        try:
            return self._large.read(name, buffer)
        except Missing:
            return self.small.read(name)

    def read_part(self, name: bytes, buffer: memoryview, part: range, hashes: BlockHashes) -> Content | None:
        """Read and verify a byte range of a large chunk, into an aligned buffer; on None, use `read`."""
        return self._large.read_part(name, buffer, part, hashes)

    def reread_damaged(self, name: bytes, buffer: memoryview) -> int:
        """Reread a quarantined large chunk into `buffer`; return its size if it now verifies, else 0."""
        return read_aside(self._aside, name, buffer)

    def remove(self, names: Collection[bytes]) -> None:
        """Delete chunks. The deletion is not synced, so a power failure may undo it."""
        for name in names:
            self._large.remove(name)
        self.small.remove(names).result()
        self._discard_damaged(names)

    def names(self, part: int) -> list[bytes]:
        """The sorted chunk names whose first byte is `part`, including those of damaged replicas."""
        damaged = {name for name in self.damaged() if name[0] == part}
        return sorted({*self._large.names(part), *self.small.names(part), *damaged})

    def any_name(self) -> bytes | None:
        """The name of one chunk, intact or damaged; None if there is none."""
        return self.small.any_name() or self._large.any_name() or next(iter(self.damaged()), None)

    def is_empty(self) -> bool:
        """Whether the disk has no chunks, intact or damaged."""
        return self.any_name() is None and not self.small.damaged_files

    def damaged(self) -> set[bytes]:
        """The large chunks that were set aside as damaged and have not been replaced."""
        try:
            return names_in(self._aside)
        except FileNotFoundError:
            return set()

    def detect_removal(self) -> bool:
        """Return whether directories are missing, or were removed since the last call. Raises OSError."""
        lost_large = self._large.detect_removal()
        lost_small = self.small.detect_removal()
        return lost_large or lost_small or not all(map(Path.is_dir, self._directories))

    def create_directories(self) -> None:
        """Create the missing directories, but none above the disk's own. Raises OSError."""
        make_folders(*(each for each in self._directories if not each.is_dir()))

    def damage_count(self) -> int:
        """The number of damaged large chunks plus damaged files of small chunks."""
        return len(self.damaged()) + len(self.small.damaged_files)

    def free_bytes(self) -> int:
        """The free space available for chunks, which excludes `floor_bytes`."""
        try:
            space = space_of(self._folder)
        except FileNotFoundError:  # It was removed, and is about to be created again.
            space = space_of(self._folder.parent)
        return max(0, space.available_bytes - self.floor_bytes)

    def close(self) -> None:
        self.small.close()

    def _require_room(self, size_bytes: int) -> None:
        if self.free_bytes() < size_bytes:
            raise Full("the disk for files is full, except for its reserved space")

    def _discard_damaged(self, names: Iterable[bytes]) -> None:
        """Delete the damaged replicas of chunks that have been replaced or removed."""
        for name in self.damaged().intersection(names):
            for suffix in ("", PACKED):
                (self._aside / f"{name.hex()}{suffix}").unlink(missing_ok=True)


def _check(name: bytes, content: Content) -> None:
    if name_of(content) != name:
        raise HashMismatch(f"the received data does not match chunk {name.hex()}; retry the upload")


@contextmanager
def _translate_disk_errors() -> Iterator[None]:
    """Convert out-of-space errors from the OS or SQLite to Full, and other SQLite errors to OSError."""
    try:
        yield
    except OSError as error:
        if error.errno in {errno.ENOSPC, errno.EDQUOT}:
            raise Full("the disk for files is full") from error
        raise
    except sqlite3.Error as error:
        if getattr(error, "sqlite_errorcode", 0) == sqlite3.SQLITE_FULL:
            raise Full("the disk for files is full") from error
        raise OSError(errno.EIO, f"the small chunks cannot be written: {error}") from error
