"""A program that uses both clients. The test runs it on Windows."""

import asyncio
import sys
from random import Random

from raftos import AsyncClient, Client

CONTENT = Random(1).randbytes(13_000_000)


async def read_back():
    async with AsyncClient() as client:
        assert await client.files.cat("/large") == b"x" + CONTENT


with Client() as blocking:
    with blocking.lock("sdk", ttl_s=60):
        blocking.kv.put("platform", sys.platform)
    blocking.files.put("/large", CONTENT)
    assert blocking.files.put("/large", b"x" + CONTENT).sent_bytes < len(CONTENT) / 3
    assert blocking.files.cat("/large", version=1) == CONTENT
asyncio.run(read_back())
