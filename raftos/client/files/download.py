"""Streams a file from a member, and resumes at another after a failure.

The version is settled by the first answer, so whoever replaces the file meanwhile does not change what comes.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from hashlib import sha256
from urllib.parse import quote

import msgspec

from raftos.client.core import Core
from raftos.client.files.upload import INLINE_BYTES
from raftos.client.http.bulk import Reply
from raftos.client.http.connection import Broken
from raftos.client.http.pool import Attempts
from raftos.errors import RaftosError
from raftos.rpc.chunks import LOST
from raftos.state.domains.files import CHUNK_BYTES, Opened, check_path

LOST_RETRIES = 2
"""A chunk that moves between members during a search can look lost once."""

Write = Callable[[memoryview], object]
"""Takes the next bytes, on a thread."""
Progress = Callable[[int, int], None]


class Downloaded(msgspec.Struct, frozen=True):
    """The version that was read."""

    path: str
    version: int
    size_bytes: int
    sha256: str


class Download:
    """The bytes of one file from `start` on, written in order as they come."""

    def __init__(
        self, core: Core, path: str, version: int | None, write: Write, progress: Progress | None = None
    ) -> None:
        check_path(path)
        self._core = core
        self._path = path
        self._version = version
        self._write = write
        self._progress = progress or (lambda _done, _whole: None)
        self._sha256 = sha256()
        self._done_bytes = 0
        self._whole: Downloaded | None = None
        self._etag = ""

    async def run(self) -> Downloaded:
        """Read all of it. Raises NotFound, Conflict (a folder), and the kinds of Unavailable."""
        pool, timeout_s = self._core.open_pool(), self._core.timeout_s
        attempts, failures = Attempts(deadline=time.monotonic() + timeout_s, may_write=False), 0
        while attempts.worth_an_attempt():
            endpoint, before = pool.pick(), self._done_bytes
            try:
                async with pool.exchange(endpoint, "GET", self._url(), headers=self._range()) as reply:
                    await self._receive(self._begin(reply), reply)
            except RaftosError as error:
                pool.learn(endpoint, error)
                if _is_final(error, failures):
                    raise
                attempts.failed(error)
            else:
                pool.learn(endpoint, None)
                return self._checked()
            if self._done_bytes > before:
                # There is no limit to the whole, only to how long nothing comes.
                attempts.deadline, failures = time.monotonic() + timeout_s, 0
            failures += 1
            await pool.pause(failures)
        raise attempts.verdict(f"within {timeout_s:g} s")

    def _url(self) -> str:
        wanted = f"?version={self._version}" if self._version else ""
        return f"/v1/files/content{quote(self._path)}{wanted}"

    def _range(self) -> str:
        return f"Range: bytes={self._done_bytes}-\r\nIf-Match: {self._etag}\r\n" if self._done_bytes else ""

    def _begin(self, reply: Reply) -> Downloaded:
        """The file as the first answer describes it."""
        if self._whole is None:
            headers = reply.headers
            try:
                version, digest = int(headers["raftos-version"]), headers["raftos-sha256"]
                self._etag = headers["etag"]
            except (KeyError, ValueError) as error:
                raise Broken("the response has no file version; is the server a member?") from error
            self._whole = Downloaded(self._path, version, reply.size_bytes, digest)
            self._version = version
        return self._whole

    async def _receive(self, whole: Downloaded, reply: Reply) -> None:
        """Write one buffer while the next is filled."""
        writing: asyncio.Task[None] | None = None
        long_bytes = min(CHUNK_BYTES, whole.size_bytes)
        buffers = [
            memoryview(bytearray(long_bytes)) for _ in range(2 if whole.size_bytes > long_bytes else 1)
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
                writing = asyncio.create_task(self._take(buffer[:count]))
                at += 1
                self._progress(self._done_bytes, whole.size_bytes)
        finally:
            if writing:
                await writing

    async def _take(self, data: memoryview) -> None:
        """Hash some bytes while they are written: both take as long as receiving them, or longer."""
        if len(data) <= INLINE_BYTES:
            self._sha256.update(data)
            await asyncio.to_thread(self._write, data)
        else:
            hashing = asyncio.create_task(asyncio.to_thread(self._sha256.update, data))
            try:
                await asyncio.to_thread(self._write, data)
            finally:
                await hashing

    def _checked(self) -> Downloaded:
        assert self._whole is not None
        # A file that came in parts has none; each of its chunks was verified by the member.
        if self._whole.sha256 not in {"", self._sha256.hexdigest()}:
            raise Broken(f"{self._path} failed its SHA-256 check; retry the download")
        return self._whole


def _is_final(error: RaftosError, failures: int) -> bool:
    return not error.retryable or (error.message.startswith(LOST) and failures >= LOST_RETRIES)


async def read_range(core: Core, opened: Opened, start: int, size_bytes: int) -> bytes:
    """Some bytes of a version that is known; fewer at its end. Raises RaftosError."""
    pool, timeout_s = core.open_pool(), core.timeout_s
    attempts, failures = Attempts(deadline=time.monotonic() + timeout_s, may_write=False), 0
    url = f"/v1/files/content{quote(opened.path)}?version={opened.version}"
    received = b""
    while attempts.worth_an_attempt():
        wanted = (
            f"Range: bytes={start + len(received)}-{start + size_bytes - 1}\r\nIf-Match: {opened.etag}\r\n"
        )
        endpoint = pool.pick()
        try:
            async with pool.exchange(endpoint, "GET", url, headers=wanted) as reply:
                content = memoryview(bytearray(reply.size_bytes))
                count = await reply.fill_partly(content)
                received += content[:count]
                if count == len(content):
                    pool.learn(endpoint, None)
                    return received
                raise Broken("the connection closed before the end of the response")
        except RaftosError as error:
            pool.learn(endpoint, error)
            if _is_final(error, failures):
                raise
            attempts.failed(error)
        failures += 1
        await pool.pause(failures)
    raise attempts.verdict(f"within {timeout_s:g} s")
