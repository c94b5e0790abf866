"""One load client of `bench.consensus.pressure`: `python -P flood.py KIND IN_FLIGHT SIZE_BYTES SECONDS`.

It imports only the public SDK, so that the Python of any release can run it. It prints `ready`, starts when
stdin is closed, and prints the count of each outcome as JSON. With 0 seconds, each worker makes one call.
"""

from __future__ import annotations

import asyncio
import json
import os
import re
import sys
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from urllib.parse import urlsplit

from raftos import AsyncClient
from raftos.errors import OutcomeUnknown, RaftosError, Unreachable, error_for

HTTP_TIMEOUT_S = 15.0


class PlainHttp:
    """Puts without the SDK: one connection for each worker, and no batching, retry or backoff."""

    def __init__(self, size_bytes: int) -> None:
        self._urls = [urlsplit(each) for each in os.environ["RAFTOS_ENDPOINTS"].split(",")]
        self._token = os.environ["RAFTOS_TOKEN"]
        self._value = "x" * size_bytes
        self._idle: dict[int, tuple[asyncio.StreamReader, asyncio.StreamWriter]] = {}

    async def put(self, worker: int) -> None:
        url = self._urls[worker % len(self._urls)]
        try:
            reader, writer = self._idle.pop(worker, None) or await asyncio.wait_for(
                asyncio.open_connection(url.hostname, url.port), HTTP_TIMEOUT_S
            )
        except OSError as error:
            raise Unreachable(str(error)) from error
        body = f'{{"key":"load/{worker}","value":"{self._value}"}}'
        writer.write(
            f"POST /v1/kv/put HTTP/1.1\r\nHost: {url.netloc}\r\nAuthorization: Bearer {self._token}\r\n"
            f"Content-Type: application/json\r\nContent-Length: {len(body)}\r\n\r\n{body}".encode()
        )
        try:
            async with asyncio.timeout(HTTP_TIMEOUT_S):
                headers = (await reader.readuntil(b"\r\n\r\n")).lower()
                response = await reader.readexactly(int(re.findall(rb"content-length: (\d+)", headers)[0]))
        except (OSError, EOFError) as error:
            writer.close()
            raise OutcomeUnknown(str(error)) from error
        if b"connection: close" in headers:
            writer.close()
        else:
            self._idle[worker] = reader, writer
        if not headers.startswith(b"http/1.1 200"):
            raise error_for(json.loads(response)["error"]["code"], "")


async def repeat(call: Callable[[int], Awaitable[object]], in_flight: int, seconds: float) -> Counter[str]:
    """Run a closed loop, and count its outcomes: `ok`, or an error code."""
    outcomes: Counter[str] = Counter()
    stop_s = time.monotonic() + seconds

    async def work(worker: int) -> None:
        while True:
            try:
                await call(worker)
                outcomes["ok"] += 1
            except RaftosError as error:
                outcomes[error.code] += 1
            if time.monotonic() >= stop_s:
                return

    await asyncio.gather(*map(work, range(in_flight)))
    return outcomes


async def run(kind: str, in_flight: int, size_bytes: int, seconds: float) -> Counter[str]:
    value = os.urandom(size_bytes)
    async with AsyncClient() as client:
        calls: dict[str, Callable[[int], Awaitable[object]]] = {
            "put": lambda worker: client.kv.put(f"load/{worker}", value),
            "page": lambda _: client.kv.page("load/"),
            "submit": lambda _: client.tasks.submit(["true"]),
            "file": lambda worker: client.files.put(f"/load/{os.getpid()}/{worker}", os.urandom(size_bytes)),
            "http": PlainHttp(size_bytes).put,
        }
        await client.kv.page("warm-up/")
        print("ready", flush=True)
        await asyncio.to_thread(sys.stdin.read)
        return await repeat(calls[kind], in_flight, seconds)


if __name__ == "__main__":
    counts = asyncio.run(run(sys.argv[1], int(sys.argv[2]), int(sys.argv[3]), float(sys.argv[4])))
    print(json.dumps(counts), flush=True)
