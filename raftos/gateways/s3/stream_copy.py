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


async def copy_range(
    call: Call,
    source: files.Opened,
    start: int,
    stop: int,
    end: Callable[[Stored], Awaitable[Value]],
    look: Callable[[memoryview], None] = lambda _content: None,
    *,
    with_sha256: bool = True,
) -> Value:
    """Stream a byte range of `source` into a new upload for the request's object.

    `end`, `look` and `with_sha256` are passed to `Uploads.store_stream`.
    """
    download = await call.files.downloads.begin(source, start, stop)
    pipe = _Pipe()
    reading = asyncio.create_task(pipe.feed(download))
    # Close the download in a callback: a task that is cancelled before it starts runs none of its own
    # cleanup.
    reading.add_done_callback(lambda _task: download.close())
    try:
        result, _ = await call.files.uploads.store_stream(
            call.path, stop - start, pipe.fill, end, look, with_sha256=with_sha256
        )
    finally:
        reading.cancel()
        await asyncio.wait([reading])
    return result


class _Pipe:
    """Connects a download, which writes blocks, to an upload, which reads them."""

    def __init__(self) -> None:
        self._block = memoryview(b"")
        self._change = asyncio.Condition()
        self._ended = False
        self._error: BaseException | None = None

    async def feed(self, download: Download) -> None:
        """Run the download to completion, writing into this pipe."""
        try:
            await download.run(self)
        except Exception as error:  # noqa: BLE001 - `fill` re-raises it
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
                count = min(len(self._block), len(buffer) - filled)
                buffer[filled : filled + count] = self._block[:count]
                self._block = self._block[count:]
                filled += count
                self._change.notify_all()
        return filled
