"""Streams a file from a member, and resumes on another after a failure.

The first response fixes the version, so a concurrent write does not affect the download.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from hashlib import sha256
from urllib.parse import quote

import msgspec

from raftos.client.core import Core, Exchange
from raftos.client.files.upload import INLINE_BYTES
from raftos.client.http.bulk import Reply
from raftos.client.http.connection import Broken
from raftos.errors import RaftosError, Unavailable
from raftos.rpc.chunks import LOST
from raftos.state.domains.files import CHUNK_BYTES, Opened, check_path

LOST_RETRIES = 2
"""How often to retry a download that reports a lost chunk. A chunk that moves between members while it is
being looked up can falsely appear lost.
"""

Write = Callable[[memoryview], object]
"""A callback that writes the next downloaded bytes; it runs on a thread."""
Progress = Callable[[int, int], None]


class Downloaded(msgspec.Struct, frozen=True):
    """The result of a download: the path, version, size and SHA-256 of the file that was read."""

    path: str
    version: int
    size_bytes: int
    sha256: str


class Download:
    """One download of a file, which passes its bytes to `write` in order and resumes after failures."""

    def __init__(
        self,
        core: Core,
        path: str,
        version: int | None,
        write: Write,
        progress: Progress | None = None,
        *,
        stale: bool = False,
    ) -> None:
        check_path(path)
        self._core = core
        self._path = path
        self._version = version
        self._stale = stale
        self._write = write
        self._progress = progress or (lambda _done, _whole: None)
        self._sha256 = sha256()
        self._done_bytes = 0
        self._whole: Downloaded | None = None
        self._etag = ""

    async def run(self) -> Downloaded:
        """Download the whole file. Raises NotFound, Conflict (a folder), and subclasses of Unavailable."""
        await self._core.transfer(self._attempt, progress=lambda: self._done_bytes, is_final=self._is_final)
        return self._verify()

    def _is_final(self, error: RaftosError, failures: int) -> bool:
        """Whether to stop retrying, because a chunk is lost or out of a stale read's reach."""
        # A stale read waits for no recovery: the member has asked all that it can reach for the chunk.
        lacks_chunk = self._stale and type(error) is Unavailable and failures >= LOST_RETRIES
        return lacks_chunk or _is_lost(error, failures)

    async def _attempt(self, exchange: Exchange) -> None:
        """Request the rest of the file from one member, and receive it."""
        async with exchange("GET", self._url(), headers=self._range()) as reply:
            await self._receive(self._begin(reply), reply)

    def _url(self) -> str:
        query = []
        if self._version:
            query.append(f"version={self._version}")
        if self._stale:
            query.append("consistency=stale")
        return f"/v1/files/content{quote(self._path)}?{'&'.join(query)}".removesuffix("?")

    def _range(self) -> str:
        """Return the headers that resume the download; empty at its start."""
        return f"Range: bytes={self._done_bytes}-\r\nIf-Match: {self._etag}\r\n" if self._done_bytes else ""

    def _begin(self, reply: Reply) -> Downloaded:
        """Return the file's version, size and hash, as given by the first response."""
        if self._whole is None:
            headers = reply.headers
            try:
                version = int(headers["raftos-version"])
                digest = headers["raftos-sha256"]
                self._etag = headers["etag"]
            except (KeyError, ValueError) as error:
                raise Broken("the response has no file version; is the server a member?") from error
            self._whole = Downloaded(self._path, version, reply.size_bytes, digest)
            self._version = version
        return self._whole

    async def _receive(self, whole: Downloaded, reply: Reply) -> None:
        """Receive the response body with double buffering: write one buffer while the next is filled."""
        writing: asyncio.Task[None] | None = None
        buffer_bytes = min(CHUNK_BYTES, whole.size_bytes)
        buffers = [
            memoryview(bytearray(buffer_bytes)) for _ in range(2 if whole.size_bytes > buffer_bytes else 1)
        ]
        try:
            at = 0
            while self._done_bytes < whole.size_bytes:
                buffer = buffers[at % len(buffers)]
                count = await reply.fill_partly(buffer)
                if writing:
                    await writing
                if not count:
                    raise Broken("the connection closed before the end of the file")
                self._done_bytes += count
                writing = asyncio.create_task(self._hash_and_write(buffer[:count]))
                at += 1
                self._progress(self._done_bytes, whole.size_bytes)
        finally:
            if writing:
                await writing

    async def _hash_and_write(self, data: memoryview) -> None:
        """Hash and write `data`, in parallel if it is large, because either step can limit throughput."""
        if len(data) <= INLINE_BYTES:
            self._sha256.update(data)
            await asyncio.to_thread(self._write, data)
        else:
            hashing = asyncio.create_task(asyncio.to_thread(self._sha256.update, data))
            try:
                await asyncio.to_thread(self._write, data)
            finally:
                await hashing

    def _verify(self) -> Downloaded:
        """Return the result if the received bytes have the file's SHA-256. Raises Broken."""
        assert self._whole is not None
        # A multipart upload has no SHA-256, but the member has verified each chunk.
        if self._whole.sha256 not in {"", self._sha256.hexdigest()}:
            raise Broken(f"{self._path} failed its SHA-256 check; retry the download")
        return self._whole


def _is_lost(error: RaftosError, failures: int) -> bool:
    """Whether the error reports a lost chunk, and the download was retried often enough."""
    return error.message.startswith(LOST) and failures >= LOST_RETRIES


async def stale_age_ms(core: Core, path: str) -> int:
    """Return how far the member that serves a stale read of `path` may be behind."""

    async def attempt(exchange: Exchange) -> int:
        async with exchange("GET", f"/v1/files/stat?path={quote(path)}&consistency=stale") as reply:
            return int(reply.headers["raftos-age-ms"])

    check_path(path)
    return await core.transfer(attempt)


async def read_range(core: Core, opened: Opened, start: int, size_bytes: int) -> bytes:
    """Read a byte range of an opened version; it is shorter at the end of the file. Raises RaftosError."""
    which = f"version={opened.version}" if opened.version else f"content={opened.content}"
    url = f"/v1/files/content{quote(opened.path)}?{which}"
    received = b""

    async def attempt(exchange: Exchange) -> bytes:
        nonlocal received
        headers = (
            f"Range: bytes={start + len(received)}-{start + size_bytes - 1}\r\nIf-Match: {opened.etag}\r\n"
        )
        async with exchange("GET", url, headers=headers) as reply:
            content = memoryview(bytearray(reply.size_bytes))
            count = await reply.fill_partly(content)
            received += content[:count]
            if count < len(content):
                raise Broken("the connection closed before the end of the response")
        return received

    return await core.transfer(attempt, progress=lambda: len(received), is_final=_is_lost)
