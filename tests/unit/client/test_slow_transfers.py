"""Transfers on a link so slow that one chunk takes longer than the client's timeout."""

import asyncio
from contextlib import asynccontextmanager
from types import SimpleNamespace

from raftos.client.contexts import resolve
from raftos.client.core import Core
from raftos.client.files.bundler import Chunk
from raftos.client.files.download import read_range
from raftos.client.files.sender import SMALL_BYTES, Sender
from raftos.client.http.connection import Broken
from raftos.security.keys import administrator

TIMEOUT_S = 0.5
CHUNK = Chunk(bytes(32), memoryview(bytes(SMALL_BYTES + 1)))


class SlowLink(Core):
    """A client core in which `transfer(attempt)` plays each exchange, counted from 1."""

    def __init__(self, transfer):
        target = resolve(["http://127.0.0.1:1"], None, token=str(administrator(bytes(32))))
        super().__init__(target, timeout_s=TIMEOUT_S, attempt_timeout_s=TIMEOUT_S)
        self._transfer, self.attempts = transfer, 0

    def open_pool(self):
        pool = super().open_pool()
        pool.exchange = self.exchange
        return pool

    async def ask(self, _operation, request):
        return request  # Every chunk is missing.

    @asynccontextmanager
    async def exchange(self, *_arguments, **_options):
        self.attempts += 1
        yield await self._transfer(self.attempts)


def test_chunk_upload_that_breaks_late_is_retried():
    async def transfer(attempt):
        if attempt == 1:
            await asyncio.sleep(TIMEOUT_S)
            raise Broken("the member restarted")
        return SimpleNamespace(answer=lambda: asyncio.sleep(0))

    assert asyncio.run(Sender(SlowLink(transfer)).send([CHUNK], [0])) == len(CHUNK.data)


def test_range_that_breaks_late_is_resumed():
    async def transfer(attempt):
        async def fill_partly(buffer):
            await asyncio.sleep(TIMEOUT_S if attempt == 1 else 0)
            buffer[0] = attempt
            return 1

        return SimpleNamespace(size_bytes=3 - attempt, fill_partly=fill_partly)

    opened = SimpleNamespace(path="/a", version=1, etag='"1"')
    assert asyncio.run(read_range(SlowLink(transfer), opened, 0, 2)) == b"\1\2"


def test_cancelled_upload_stops_sending():
    async def scenario():
        started, stopped = asyncio.Event(), asyncio.Event()

        async def transfer(_attempt):
            started.set()
            try:
                await asyncio.Event().wait()
            finally:
                stopped.set()

        link = SlowLink(transfer)
        sending = asyncio.create_task(Sender(link).send([CHUNK], [0]))
        await started.wait()
        sending.cancel()
        await asyncio.wait_for(stopped.wait(), 10)
        return link.attempts

    assert asyncio.run(scenario()) == 1
