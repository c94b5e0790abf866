"""Copies an object's bytes into a new upload."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import TypeVar

from raftos.files.download import Download
from raftos.files.upload import Stored
from raftos.gateways.s3.call import Call
from raftos.state.domains import files

Value = TypeVar("Value")


async def pour(
    call: Call,
    source: files.Opened,
    start: int,
    stop: int,
    end: Callable[[Stored], Awaitable[Value]],
    look: Callable[[memoryview], None] = lambda _content: None,
    *,
    with_sha256: bool = True,
) -> Value:
    """Read some bytes of an object, and store them for the one of this call; as `Uploads.take_in`."""
    download = await call.files.downloads.begin(source, start, stop)
    pipe = _Pipe()
    reading = asyncio.create_task(pipe.feed(download))
    # A callback, because a task that is cancelled before it starts runs none of its own cleanup.
    reading.add_done_callback(lambda _task: download.close())
    try:
        made, _ = await call.files.uploads.take_in(
            call.path, stop - start, pipe.fill, end, look, with_sha256=with_sha256
        )
    finally:
        reading.cancel()
        await asyncio.wait([reading])
    return made


class _Pipe:
    """The bytes of a download, as an upload reads them."""

    def __init__(self) -> None:
        self._block = memoryview(b"")
        self._change = asyncio.Condition()
        self._ended = False
        self._error: BaseException | None = None

    async def feed(self, download: Download) -> None:
        """Have a download write to this, to its end."""
        try:
            await download.run(self)
        except Exception as error:  # noqa: BLE001 - the reader raises it
            self._error = error
        async with self._change:
            self._ended = True
            self._change.notify_all()

    def write(self, block: bytes) -> None:
        self._block = memoryview(block)

    async def drained(self) -> None:
        async with self._change:
            self._change.notify_all()
            await self._change.wait_for(lambda: not self._block)

    async def fill(self, buffer: memoryview) -> int:
        filled = 0
        while filled < len(buffer):
            async with self._change:
                await self._change.wait_for(lambda: self._block or self._ended)
                if self._error is not None:
                    raise self._error
                if not self._block:
                    break
                got = min(len(self._block), len(buffer) - filled)
                buffer[filled : filled + got], self._block = self._block[:got], self._block[got:]
                filled += got
                self._change.notify_all()
        return filled
