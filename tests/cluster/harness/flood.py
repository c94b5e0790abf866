"""Strangers in numbers: `python -m tests.cluster.harness.flood KIND PORT COUNT` until it is ended.

| kind      | a connection                                                |
|-----------|-------------------------------------------------------------|
| `silent`  | says nothing                                                |
| `garbage` | sends a KiB at random                                       |
| `drip`    | sends a byte a second of what begins as TLS, or as a request |

One that is closed comes back after a while. It prints a line once all have been there.
"""

from __future__ import annotations

import asyncio
import os
import resource
import sys
from contextlib import suppress

AWAY_S = 5.0
AT_ONCE = 100
"""Attempts that are under way at the same time: a backlog that is full would only measure the kernel."""


async def stranger(kind: str, port: int, door: asyncio.Semaphore, there: asyncio.Queue[None]) -> None:
    while True:
        with suppress(OSError):
            async with door:
                reader, writer = await asyncio.open_connection("127.0.0.1", port)
            there.put_nowait(None)
            try:
                if kind == "garbage":
                    writer.write(os.urandom(1024))
                if kind == "drip":
                    await drip(writer)
                while await reader.read(65536):
                    pass
            finally:
                writer.close()
        await asyncio.sleep(AWAY_S)


async def drip(writer: asyncio.StreamWriter) -> None:
    for byte in b"\x16\x03\x01\x02\x00\x01" + bytes(1000):
        writer.write(bytes((byte,)))
        await writer.drain()
        await asyncio.sleep(1)


async def main(kind: str, port: int, count: int) -> None:
    door, there = asyncio.Semaphore(AT_ONCE), asyncio.Queue[None]()
    strangers = [asyncio.create_task(stranger(kind, port, door, there)) for _ in range(count)]
    for _ in strangers:
        await there.get()
    print("all are there", flush=True)
    await asyncio.gather(*strangers)


if __name__ == "__main__":
    os.nice(10)  # Strangers have machines of their own, and would take nothing of this one.
    most = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
    asyncio.run(main(sys.argv[1], int(sys.argv[2]), int(sys.argv[3])))
