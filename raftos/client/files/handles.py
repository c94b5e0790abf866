"""File handles: streamed reads, and writes that commit on close."""

from __future__ import annotations

import asyncio
import io
import logging
import os
import weakref
from contextlib import suppress
from hashlib import sha256
from tempfile import TemporaryFile
from typing import IO, Self, cast

import msgspec
from blake3 import blake3

from raftos.client.arguments import WrongType
from raftos.client.core import Core
from raftos.client.files.attributes import Inherited, metadata_of
from raftos.client.files.bundler import Chunk
from raftos.client.files.chunker import Chunker
from raftos.client.files.download import read_range
from raftos.client.files.modes import FileExists, FileNotFound
from raftos.client.files.sender import Sender
from raftos.client.files.upload import Upload, Uploaded
from raftos.errors import Conflict, InvalidInput, NotFound
from raftos.state.domains.files import (
    CHUNK_BYTES,
    Attributes,
    Expected,
    Open,
    Opened,
    check_expected,
    check_file,
    without_sync_metadata,
)

_log = logging.getLogger(__name__)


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
            try:
                self._opened = await self._core.query(Open(self._path, self._version), Opened)
            except NotFound as error:
                raise FileNotFound(error.message, leader=error.leader) from None
        return self._opened

    async def tell(self) -> int:
        """Return the read position."""
        return self._at

    async def read(self, size_bytes: int = -1) -> bytes:
        """Read the next bytes, by default all that remain. Returns empty bytes at the end of the file.

        Raises Unavailable, and NotFound or Conflict once the version is no longer retained.
        """
        opened = await self.opened()
        left = max(0, opened.size_bytes - self._at)
        count = left if size_bytes < 0 else min(size_bytes, left)
        if not count:
            return b""
        try:
            content = await read_range(self._core, opened, self._at, count)
        except (Conflict, NotFound) as error:
            try:  # The file has left its path. Its contents can be read by id.
                by_id = msgspec.structs.replace(opened, version=0)
                content = await read_range(self._core, by_id, self._at, count)
            except NotFound:
                raise error from None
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

    def __init__(
        self, core: Core, sender: Sender, path: str, expect_version: Expected, mode: str = "wb"
    ) -> None:
        check_file(path)
        check_expected(expect_version)
        self._core = core
        self._sender = sender
        self._path = path
        self._mode = mode
        self._upload = Upload(core, sender, path)
        self._chunker: Chunker | None = None
        self._expect_version = expect_version
        self._sha256 = sha256()
        self._buffer = bytearray()
        self._has_gap = self._has_begun = self._is_finished = False
        self._write_lock = asyncio.Lock()
        # The version that the new one is derived from.
        self._base: Opened | None = None
        # With `+`, the contents stay in a local file until the commit.
        self._spool: IO[bytes] | None = None
        # Set by the first change.
        self._warning: weakref.finalize[..., AsyncWriting] | None = None
        self.uploaded: Uploaded | None = None
        """The file version that was committed; None until the `async with` block has exited."""

    async def __aenter__(self) -> Self:
        await self._begin()
        return self

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if kind is None:
            await self.commit()
        else:
            await self.abandon()

    async def _begin(self) -> None:
        """On first use, create the local spool file and load the current contents, as the mode needs."""
        if self._is_finished:
            raise InvalidInput(f"{self._path} is closed; open it again")
        if self._has_begun:
            return
        self._has_begun = True
        try:
            if "+" in self._mode:
                self._spool = TemporaryFile()  # noqa: SIM115 - `_finish` closes it
                weakref.finalize(self, self._spool.close)
            if "w" not in self._mode:
                await self._load()
        except BaseException:
            await self.abandon()
            raise

    async def _load(self) -> None:
        """Start with the current contents, and make the commit conditional on their version."""
        reading = AsyncReading(self._core, self._path)
        try:
            self._base = await reading.opened()
        except NotFound:
            if "r" in self._mode:
                raise
        version = self._base.version if self._base else 0
        if version and "x" in self._mode:
            raise FileExists(f"{self._path} already exists")
        condition = self._base.condition if self._base else 0
        if self._expect_version not in {None, version, condition}:
            raise Conflict(f"{self._path} is at version {condition}, not {self._expect_version}")
        self._expect_version = condition
        if self._base is None:
            return
        headers = without_sync_metadata(self._base.headers)
        inherited = Inherited(Attributes.from_headers(headers).mode, metadata=metadata_of(headers))
        self._upload = Upload(self._core, self._sender, self._path, inherited)
        while data := await reading.read(CHUNK_BYTES):
            await self._store(data)
        if "r" in self._mode:
            await self.seek(0)

    async def write(self, data: bytes | bytearray | memoryview) -> int:
        """Write bytes. Raises RaftosError, possibly for an earlier write."""
        if isinstance(cast("object", data), str):
            raise WrongType("`data` must be bytes, because the files of AsyncClient are binary; encode it")
        async with self._write_lock:
            await self._begin()
            self._mark_changed()
            await self._store(data)
        return len(data)

    async def tell(self) -> int:
        """Return the current position."""
        await self._begin()
        return self._spool.tell() if self._spool else self._upload.size_bytes + len(self._buffer)

    async def read(self, size_bytes: int = -1) -> bytes:
        """Read the next bytes, by default all that remain. Needs a mode with `+`."""
        return await asyncio.to_thread((await self._spooled()).read, size_bytes)

    async def readline(self, size_bytes: int = -1) -> bytes:
        """Read the next line. Needs a mode with `+`."""
        return await asyncio.to_thread((await self._spooled()).readline, size_bytes)

    async def seek(self, at: int, whence: int = io.SEEK_SET) -> int:
        """Move the position and return the new one. Needs a mode with `+`."""
        return (await self._spooled()).seek(at, whence)

    async def truncate(self, size_bytes: int | None = None) -> int:
        """Resize the file, by default to the current position. Needs a mode with `+`."""
        size_bytes = (await self._spooled()).truncate(size_bytes)
        self._mark_changed()
        return size_bytes

    async def _spooled(self) -> IO[bytes]:
        """Return the local spool file. Raises UnsupportedOperation unless the mode has `+`."""
        await self._begin()
        if self._spool is None:
            raise io.UnsupportedOperation(f"mode {self._mode!r} only writes sequentially; add '+' to it")
        return self._spool

    def _mark_changed(self) -> None:
        """Note a change, and arrange a warning in case the file is never closed."""
        self._warning = self._warning or weakref.finalize(self, _warn_unclosed, self._path, os.getpid())

    async def _store(self, data: bytes | bytearray | memoryview) -> None:
        """Write data to the spool file if there is one, or else upload it."""
        if self._spool is None:
            await self._send(data)
            return
        had_gap, self._has_gap = self._has_gap, True
        if "a" in self._mode:
            self._spool.seek(0, io.SEEK_END)
        await asyncio.to_thread(self._spool.write, data)
        self._has_gap = had_gap

    async def _send(self, data: bytes | bytearray | memoryview) -> None:
        """Buffer data, and upload each chunk that is complete."""
        self._buffer += data
        while len(self._buffer) >= CHUNK_BYTES:
            await self._add_chunk()

    async def _add_chunk(self) -> None:
        """Cut the next chunk from the buffer, and add it to the upload."""
        if self._has_gap:
            raise Conflict("part of this file could not be written; restart the upload")
        # Stays set if adding this chunk fails or is cancelled, so that an incomplete file is never committed.
        self._has_gap = True
        content = memoryview(self._buffer[:CHUNK_BYTES])
        if len(content) == CHUNK_BYTES:
            if self._chunker is None:
                await self._sender.prepare(self._path)
                self._chunker = Chunker()
            content = self._chunker.cut(content)
        del self._buffer[: len(content)]
        self._sha256.update(content)
        await self._upload.add([Chunk(blake3(content).digest(), content)])
        self._has_gap = False

    async def commit(self) -> Uploaded:
        """Commit the file. Raises Conflict, LimitReached."""
        if self.uploaded is None:
            await self._begin()
            try:
                self.uploaded = await self._commit()
            except BaseException:
                await self.abandon()
                raise
            self._finish()
        return self.uploaded

    async def _commit(self) -> Uploaded:
        """Upload the rest and commit it. An unchanged file keeps its version."""
        if (base := self._base) and self._warning is None:
            await self._upload.abandon()
            return Uploaded(base.path, base.version, base.size_bytes, base.sha256, 0)
        if self._spool:
            self._spool.seek(0)
            while data := await self.read(CHUNK_BYTES):
                await self._send(data)
        if self._buffer or self._has_gap:
            await self._add_chunk()
        if base:
            # Another file at this path may have the same version number, so compare as late as possible.
            await self._upload.flush()
            if await self._current_etag() != base.etag:
                raise Conflict(f"{self._path} has changed since it was opened; open it and write again")
        return await self._upload.commit(self._sha256.hexdigest(), self._expect_version)

    async def _current_etag(self) -> str | None:
        with suppress(NotFound):
            return (await AsyncReading(self._core, self._path).opened()).etag
        return None

    async def abandon(self) -> None:
        """Discard the changes."""
        self._finish()
        await self._upload.abandon()

    def _finish(self) -> None:
        """Mark the file as closed, and release its spool file."""
        self._is_finished = True
        if self._warning:
            self._warning.detach()
        if self._spool:
            with suppress(OSError):  # Its buffer is no longer needed.
                self._spool.close()


def _warn_unclosed(path: str, pid: int) -> None:
    if pid == os.getpid():
        _log.warning("%r was never closed, so its changes were discarded; open it in a `with` block", path)
