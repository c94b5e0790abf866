"""One open version of a file, which all descriptors of its inode share.

Reads come from the cluster until the first change. From then on the file is a local buffer, which `commit`
stores as the successor of the version that it was copied from.
"""

from __future__ import annotations

import errno
import os
import sys
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from posixpath import join, split

from raftos.client.mount.blocks import BlockCache
from raftos.client.mount.buffers import Buffer, BufferDirectory
from raftos.client.mount.metadata import Metadata
from raftos.client.mount.store import Entry, Store
from raftos.errors import Conflict
from raftos.state.domains.files import Move, SetAttributes

assert sys.platform == "linux"

CONFLICT_STEM_BYTES = 200


@dataclass(frozen=True)
class Mount:
    """What the files of one mount share."""

    store: Store
    metadata: Metadata
    buffers: BufferDirectory
    warn: Callable[[str], None]
    blocks: BlockCache = field(default_factory=BlockCache)


class OpenFile:
    """Callers hold `lock`. Methods raise OSError and RaftosError."""

    def __init__(self, mount: Mount, path: str, entry: Entry) -> None:
        self._mount = mount
        self._buffer: Buffer | None = None
        self._conflict: tuple[str, int] | None = None
        """After a conflict: the path and version of the copy that later commits replace."""
        self.lock = threading.RLock()
        self.path, self.entry = path, entry
        self.is_deleted = False
        self.has_failed = False
        """Whether a program was told that the current contents could not be stored."""
        self.descriptors = 0
        self.writers = 0

    @property
    def is_dirty(self) -> bool:
        return self._buffer is not None and self._buffer.is_unsent

    @property
    def is_outdated(self) -> bool:
        return self._conflict is not None

    def read(self, at: int, size_bytes: int) -> bytes:
        if self._buffer is not None:
            return os.pread(self._buffer.file.fileno(), size_bytes, at)
        start_read = partial(self._mount.store.start_read, self.path, self.entry)
        return self._mount.blocks.read(self, self.entry.size_bytes, start_read, at, size_bytes)

    def copy_locally(self, *, empty: bool = False) -> Buffer:
        if self._buffer is None:
            buffer = self._mount.buffers.create()
            try:
                if self.entry.size_bytes and not empty:
                    self._mount.store.download(self.path, self.entry, buffer.append)
            except BaseException:
                buffer.close()
                raise
            self._buffer = buffer
            self._mount.blocks.forget(self)
        return self._buffer

    def _change(self, *, empty: bool = False) -> Buffer:
        is_new = self._buffer is None
        buffer = self.copy_locally(empty=empty)
        if is_new and empty:
            self.entry = self.entry._replace(size_bytes=0)
        if not self.is_deleted:
            buffer.mark_unsent(self.path)
        self.has_failed = False
        return buffer

    def write(self, data: bytes, at: int) -> int:
        count = self._change().write(data, at)
        size_bytes = max(self.entry.size_bytes, at + count)
        self.entry = self.entry._replace(size_bytes=size_bytes, mtime_ns=time.time_ns())
        return count

    def truncate(self, size_bytes: int) -> None:
        self._change(empty=not size_bytes).file.truncate(size_bytes)
        self.entry = self.entry._replace(size_bytes=size_bytes, mtime_ns=time.time_ns())

    def set_attributes(self, mode: int | None, mtime_ns: int | None) -> None:
        if not self.is_dirty:
            self._mount.store.submit(SetAttributes(self.path, self.entry.version, mode, mtime_ns))
        self.entry = self.entry.with_attributes(mode, mtime_ns)
        if not self.is_dirty:
            self._mount.metadata.update(self.path, self.entry)

    def commit(self) -> None:
        """Store the changes, if any. After a conflict they go to a copy, and this raises ESTALE."""
        if self._buffer is None or not self.is_dirty:
            return
        store, self.has_failed = self._mount.store, True
        try:
            if self._conflict is None:
                self._require_same_file()
                self.entry = store.commit(self.path, self._buffer.file, self.entry)
                self._mount.metadata.update(self.path, self.entry)
        except Conflict:
            self._conflict = (_conflict_path(self.path), 0)
        if self._conflict is not None:
            path, version = self._conflict
            stored = store.commit(path, self._buffer.file, self.entry._replace(version=version))
            self._conflict = (path, stored.version)
            self._mount.metadata.forget(split(path)[0])
        self._buffer.mark_sent()
        if self._conflict is not None:
            self._mount.warn(
                f"another client has changed {self.path!r}; your version is {self._conflict[0]!r}"
            )
            raise OSError(errno.ESTALE, os.strerror(errno.ESTALE))
        self.has_failed = False

    def _require_same_file(self) -> None:
        """Raises Conflict. A version number is not enough: after a move, a new file starts at 1 again."""
        if self.entry.version:
            current = self._mount.store.find(self.path)
            if current is None or current.sha256 != self.entry.sha256:
                raise Conflict(f"{self.path!r} was replaced")

    def create(self) -> None:
        """Store the file as a new, empty one. Raises Conflict if the path is taken."""
        self.entry = self._mount.store.commit(self.path, self.copy_locally().file, self.entry)
        self._mount.metadata.update(self.path, self.entry)

    def move(self, path: str, *, replace: bool) -> None:
        """Rename the file in the cluster, which can renumber its version."""
        self.commit()
        self._mount.store.submit(Move(self.path, path, replace=replace))
        self.follow(path)
        moved = self._mount.store.find(path)
        if moved is not None and moved._replace(version=0, content=0) == self.entry._replace(
            version=0, content=0
        ):
            self.entry = moved

    def follow(self, path: str) -> None:
        """Note that the file, or a folder above it, was renamed."""
        self.path = path
        if self._buffer is not None and self.is_dirty:
            self._buffer.mark_unsent(path)

    def discard(self) -> None:
        """Note that the file was deleted. It can still be read and written, but is never stored."""
        self.is_deleted = True
        if self._buffer is not None:
            self._buffer.mark_sent()

    def close(self) -> None:
        self._mount.blocks.forget(self)
        if self._buffer is not None:
            self._buffer.close()
            self._buffer = None


def _conflict_path(path: str) -> str:
    parent, name = split(path)
    stem = name.encode()[:CONFLICT_STEM_BYTES].decode(errors="ignore")
    return join(
        parent, f"{stem}.conflict-{time.strftime('%Y%m%dT%H%M%SZ', time.gmtime())}-{os.urandom(2).hex()}"
    )
