"""Floods a local port with connections: `python -m tests.cluster.harness.flood KIND PORT
COUNT`.

| kind      | each connection                                             |
|-----------|-------------------------------------------------------------|
| `silent`  | sends nothing                                               |
| `garbage` | sends 1 KiB of random bytes                                 |
| `drip`    | sends the start of a TLS handshake at one byte per second   |

A closed connection is reopened after a delay. The program prints a line after COUNT connections, and runs
until it is killed.
"""

from __future__ import annotations

import asyncio
import os
import resource
import sys
from contextlib import suppress

RECONNECT_S = 5.0
MAX_CONNECTING = 100
"""The maximum number of concurrent connection attempts; a full backlog would only measure the kernel."""


async def run_client(
    kind: str, port: int, connecting: asyncio.Semaphore, connected: asyncio.Queue[None]
) -> None:
    while True:
        with suppress(OSError):
            async with connecting:
                reader, writer = await asyncio.open_connection("127.0.0.1", port)
            connected.put_nowait(None)
            try:
                if kind == "garbage":
                    writer.write(os.urandom(1024))
                if kind == "drip":
                    await drip(writer)
                while await reader.read(65536):
                    pass
            finally:
                writer.close()
        await asyncio.sleep(RECONNECT_S)


async def drip(writer: asyncio.StreamWriter) -> None:
    for byte in b"\x16\x03\x01\x02\x00\x01" + bytes(1000):
        writer.write(bytes((byte,)))
        await writer.drain()
        await asyncio.sleep(1)


async def main(kind: str, port: int, count: int) -> None:
    connecting, connected = asyncio.Semaphore(MAX_CONNECTING), asyncio.Queue[None]()
    clients = [asyncio.create_task(run_client(kind, port, connecting, connected)) for _ in range(count)]
    for _ in clients:
        await connected.get()
    print("all are there", flush=True)
    await asyncio.gather(*clients)


if __name__ == "__main__":
    os.nice(10)  # A real flood comes from other hosts and would not use this one's CPU.
    most = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
    asyncio.run(main(sys.argv[1], int(sys.argv[2]), int(sys.argv[3])))
