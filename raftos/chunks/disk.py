"""All chunks of one disk: immutable, named by their content, verified on every read.

Long ones have a file each (`large.py`), short ones share a few (`small.py`). A disk knows no cluster: who
needs a chunk, and whether it may go, is decided by those who ask it.

    DIR/drafts/  DIR/chunks/    long ones
    DIR/small/                  short ones
    DIR/damaged/                long ones that were found damaged, until a right one takes their place

Some of the file system stays free (`floor_bytes`), because a log or a state may live on it too: `keep` raises
Full before that is touched, and reads and removals go on.
"""

from __future__ import annotations

import errno
import sqlite3
from collections.abc import Collection, Iterable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import contextmanager
from pathlib import Path

from raftos.chunks.buffers import Buffers
from raftos.chunks.content import Content, Full, Missing, Mistaken, name_of
from raftos.chunks.large import PACKED, Large, names_in, read_aside
from raftos.chunks.small import Small
from raftos.chunks.space import space_of
from raftos.common.durable import make_folder

SMALL_BYTES = 64 * 1024
"""Chunks under this length share a file."""


class Disk:
    """The chunks in a folder. Methods may be called on any thread, and block unless they return a future."""

    def __init__(self, folder: Path, buffers: Buffers, floor_bytes: int | None = None) -> None:
        self._folder = folder
        self._aside = folder / "damaged"
        self._buffers = buffers
        make_folder(self._aside)
        self._large = Large(folder, self._aside, buffers)
        space = space_of(folder)
        self.small = Small(folder / "small", space.capacity_bytes)
        self.capacity_bytes = space.capacity_bytes
        self.floor_bytes = space.floor_bytes if floor_bytes is None else floor_bytes

    def keep(self, name: bytes, buffer: memoryview, size_bytes: int, *, is_verified: bool = False) -> None:
        """Store the chunk in the first bytes of an aligned buffer; durable when this returns.

        `is_verified`: it has just been seen that this is its content.
        Raises Mistaken if that is not its content, Full, and OSError for other trouble of the disk.
        """
        content = buffer[:size_bytes]
        if size_bytes < SMALL_BYTES:
            self.keep_small([(name, content)]).result()
            return
        if not is_verified:
            _check(name, content)
        self._require_room(size_bytes)
        with _full_disks():
            self._large.keep(name, buffer, size_bytes)
        self._replaced([name])

    def keep_small(self, chunks: Sequence[tuple[bytes, Content]]) -> Future[None]:
        """Store short chunks, all or none, together with whatever else waits; durable when that is done.

        Raises as `keep`, at once or in the future.
        """
        for name, content in chunks:
            _check(name, content)
        self._require_room(sum(len(content) for _, content in chunks))
        done: Future[None] = Future()

        def end(written: Future[None]) -> None:
            try:
                with _full_disks():
                    written.result()
                self._replaced([name for name, _ in chunks])
            except Exception as error:  # noqa: BLE001 - whoever waits is told
                done.set_exception(error)
            else:
                done.set_result(None)

        self.small.keep(chunks).add_done_callback(end)
        return done

    def has(self, names: Collection[bytes]) -> set[bytes]:
        """Those that are here now, and would be after a power cut."""
        found = self.small.has(names)
        return found | {name for name in names if name not in found and self._large.has(name)}

    def peek(self, name: bytes) -> Content | None:
        """The content of a short chunk that is intact and can be read right now."""
        return self.small.peek(name)

    def read(self, name: bytes, buffer: memoryview) -> Content:
        """The content of a chunk, in an aligned buffer or elsewhere.

        Raises Missing, Damaged; a damaged copy is not here any more.
        """
        try:
            return self._large.read(name, buffer)
        except Missing:
            return self.small.read(name)

    def look_again(self, name: bytes, buffer: memoryview) -> int:
        """Read a long chunk that was set aside, if it is right after all; its size, or 0."""
        return read_aside(self._aside, name, buffer)

    def remove(self, names: Collection[bytes]) -> None:
        """Remove chunks. A power cut may bring them back."""
        for name in names:
            self._large.remove(name)
        self.small.remove(names).result()
        self._replaced(names)

    def names(self, part: int) -> list[bytes]:
        """The names that begin with this byte, in order; also of damaged copies."""
        damaged = {name for name in self.damaged() if name[0] == part}
        return sorted({*self._large.names(part), *self.small.names(part), *damaged})

    def is_empty(self) -> bool:
        """Whether there is no chunk at all."""
        return not any(map(self.names, range(256))) and not self.small.damaged_files

    def damaged(self) -> set[bytes]:
        """Chunks of which a copy was found damaged, and no right one has come since."""
        return names_in(self._aside)

    def damage_count(self) -> int:
        """Damaged chunks, and damaged files of small chunks."""
        return len(self.damaged()) + len(self.small.damaged_files)

    def free_bytes(self) -> int:
        """Room for chunks: what is free above the floor."""
        return max(0, space_of(self._folder).available_bytes - self.floor_bytes)

    def close(self) -> None:
        self.small.close()

    def _require_room(self, size_bytes: int) -> None:
        if self.free_bytes() < size_bytes:
            raise Full("the disk for files is full, except for its reserved space")

    def _replaced(self, names: Iterable[bytes]) -> None:
        """Forget the damaged copies of chunks that have a right one, or are gone."""
        for name in self.damaged().intersection(names):
            for suffix in ("", PACKED):
                (self._aside / f"{name.hex()}{suffix}").unlink(missing_ok=True)


def _check(name: bytes, content: Content) -> None:
    if name_of(content) != name:
        raise Mistaken(f"the received data does not match chunk {name.hex()}; retry the upload")


@contextmanager
def _full_disks() -> Iterator[None]:
    """A full disk is told from other trouble, however it is said."""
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
