"""File handles: streamed reads, and writes that commit on close."""

from __future__ import annotations

import io
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from hashlib import sha256
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING, Any, BinaryIO, Self

import msgspec
from blake3 import blake3

from raftos.client.blocking import Background
from raftos.client.core import Core
from raftos.client.files.attributes import restore
from raftos.client.files.bundler import Chunk
from raftos.client.files.chunker import Chunker
from raftos.client.files.download import read_range
from raftos.client.files.sender import Sender
from raftos.client.files.upload import Upload, Uploaded
from raftos.errors import Conflict, InvalidInput
from raftos.state.domains.files import CHUNK_BYTES, Attributes, Open, Opened

if TYPE_CHECKING:
    from _typeshed import WriteableBuffer

_decode_opened = msgspec.msgpack.Decoder(Opened).decode


class AsyncReading:
    """A reader for one version of a file, unaffected by later writes."""

    def __init__(self, core: Core, path: str, version: int | None = None) -> None:
        self._core = core
        self._path = path
        self._opened: Opened | None = None
        self._version = version
        self._at = 0

    async def __aenter__(self) -> Self:
        await self.opened()
        return self

    async def __aexit__(self, *_: object) -> None:
        return None

    async def opened(self) -> Opened:
        """Return the version being read, looking it up on first use. Raises NotFound, Conflict (a folder)."""
        if self._opened is None:
            self._opened = await self._core.query(Open(self._path, self._version), _decode_opened)
        return self._opened

    async def read(self, size_bytes: int = -1) -> bytes:
        """Read the next bytes, by default all that remain. Returns empty bytes at the end of the file.

        Raises Unavailable, and NotFound or Conflict once another file is at its path.
        """
        opened = await self.opened()
        left = max(0, opened.size_bytes - self._at)
        count = left if size_bytes < 0 else min(size_bytes, left)
        if not count:
            return b""
        content = await read_range(self._core, opened, self._at, count)
        self._at += len(content)
        return content

    async def seek(self, at: int, whence: int = io.SEEK_SET) -> int:
        """Move the read position and return the new position."""
        opened = await self.opened()
        base = {io.SEEK_SET: 0, io.SEEK_CUR: self._at, io.SEEK_END: opened.size_bytes}[whence]
        if base + at < 0:
            raise InvalidInput("cannot seek before the start of a file")
        self._at = base + at
        return self._at


class AsyncWriting:
    """A file writer. The file is committed when the block exits, and discarded if it raises."""

    def __init__(self, core: Core, sender: Sender, path: str, expect_version: int | None) -> None:
        self._upload = Upload(core, sender, path)
        self._prepare = partial(sender.prepare, path)
        self._chunker: Chunker | None = None
        self._expect_version = expect_version
        self._sha256 = sha256()
        self._buffer = bytearray()
        self._has_gap = False
        self.uploaded: Uploaded | None = None
        """The file version that was committed; None until the `async with` block has exited."""

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if kind is None:
            await self.commit()
        else:
            await self._upload.abandon()

    async def write(self, data: bytes | bytearray | memoryview) -> int:
        """Append bytes. Raises RaftosError, possibly for an earlier write."""
        self._buffer += data
        while len(self._buffer) >= CHUNK_BYTES:
            await self._add_chunk()
        return len(data)

    async def _add_chunk(self) -> None:
        if self._has_gap:
            raise Conflict("part of this file could not be written; restart the upload")
        # Stays set if adding this chunk fails or is cancelled, so that an incomplete file is never committed.
        self._has_gap = True
        content = memoryview(self._buffer[:CHUNK_BYTES])
        if len(content) == CHUNK_BYTES:
            self._chunker = self._chunker or Chunker(await self._prepare())
            content = self._chunker.cut(content)
        del self._buffer[: len(content)]
        self._sha256.update(content)
        await self._upload.add([Chunk(blake3(content).digest(), content)])
        self._has_gap = False

    async def commit(self) -> Uploaded:
        """Commit the file. Raises Conflict, LimitReached."""
        try:
            if self._buffer or self._has_gap:
                await self._add_chunk()
            self.uploaded = await self._upload.commit(self._sha256.hexdigest(), self._expect_version)
        except BaseException:
            await self._upload.abandon()
            raise
        return self.uploaded


class Reading(io.RawIOBase):
    """A blocking reader for one version of a file, with Python's raw binary file interface."""

    def __init__(self, background: Background, reading: AsyncReading) -> None:
        self._background = background
        self._reading = reading
        background.run(reading.opened())

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = io.SEEK_SET, /) -> int:
        return self._background.run(self._reading.seek(offset, whence))

    def readall(self) -> bytes:
        """Read the rest in one request; the default implementation reads 8 KiB at a time."""
        return self._background.run(self._reading.read())

    def readinto(self, buffer: WriteableBuffer, /) -> int:
        view = memoryview(buffer).cast("B")
        content = self._background.run(self._reading.read(len(view)))
        view[: len(content)] = content
        return len(content)


class Writing(io.RawIOBase):
    """A blocking file writer. It commits when its block exits, or else on `close`; never if the block
    raises.
    """

    def __init__(self, background: Background, writing: AsyncWriting) -> None:
        self._background = background
        self._writing = writing
        self._is_finished = False
        self._in_block = False

    def writable(self) -> bool:
        return True

    def write(self, data: Any, /) -> int:
        return self._background.run(self._writing.write(memoryview(data).cast("B")))

    def __enter__(self) -> Self:
        self._in_block = True
        return super().__enter__()

    def close(self) -> None:
        # Inside a `with` block, leave the commit to `__exit__`: a wrapper such as `TextIOWrapper` closes this
        # file even after an error.
        if not self._is_finished and not self._in_block:
            self._is_finished = True
            self._background.run(self._writing.commit())
        super().close()

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._in_block = False
        if kind is not None and not self._is_finished:
            self._is_finished = True
            self._background.run(self._writing.__aexit__(kind, error, trace))
        super().__exit__(kind, error, trace)

    def __del__(self) -> None:
        # Do not commit a file that is garbage-collected without being closed.
        self._is_finished = True


@contextmanager
def placed(target: Path, attributes: Attributes | None = None) -> Iterator[BinaryIO]:
    """Yield a temporary file that atomically replaces `target` unless the block raises."""
    if target.exists() and not target.is_file():
        if target.is_dir():
            raise InvalidInput(f"{target} is a directory; specify a file in it")
        with target.open("wb") as device:
            yield device
        return
    target = Path(os.path.realpath(target))  # Replace a symlink's target, not the link.
    # A random name: the target's name plus a suffix may be too long, and PIDs collide between containers that
    # share a directory.
    part = target.with_name(f".raftos-{os.urandom(8).hex()}.part")
    try:
        # If a mode is to be restored, only the owner can read the temporary file until that mode is set.
        is_private = attributes is not None and attributes.mode is not None
        with open(part, "xb", opener=partial(os.open, mode=0o600 if is_private else 0o666)) as file:
            if sys.platform != "win32":
                with suppress(FileNotFoundError, PermissionError):
                    former = target.stat()
                    if not is_private:
                        os.fchmod(file.fileno(), former.st_mode & 0o777)
                    # Keep the replaced file's owner and group, so that they can still read the new file.
                    os.fchown(file.fileno(), former.st_uid, former.st_gid)
            yield file
        if attributes is not None:
            restore(part, attributes)
        part.replace(target)
    finally:
        with suppress(FileNotFoundError):
            part.unlink()
