"""Fake members that stream events and inject faults, over real sockets.

They are only for faults that a healthy member cannot produce, such as a disconnect at an exact byte. All of
them serve one `Log`. Each connection consumes its member's next fault. Without a fault it gets the events
after `since`, a bookmark, and then live events, chunked and compressed as requested.
"""

from __future__ import annotations

import asyncio
import zlib
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, suppress
from typing import Any
from urllib.parse import parse_qs, urlsplit

import msgspec

from raftos.errors import RaftosError

BOOKMARK_EVERY_S = 0.05
TIME_MS = 1_763_700_000_000


class Log:
    """The events of each revision, starting at revision 1. A revision may have no events."""

    def __init__(self) -> None:
        self.revisions: list[list[dict[str, Any]]] = []
        self.changed = asyncio.Condition()

    async def append(self, *counts: int) -> None:
        """Append one revision for each count, with that number of events."""
        async with self.changed:
            for count in counts:
                revision = len(self.revisions) + 1
                self.revisions.append([_event(revision, number) for number in range(count)])
            self.changed.notify_all()

    def keys(self, after: int = 0) -> list[tuple[int, str]]:
        """(revision, key) of every event after a revision."""
        return [(event["revision"], event["key"]) for events in self.revisions[after:] for event in events]


def _event(revision: int, number: int) -> dict[str, Any]:
    return {
        "type": "kv.written",
        "revision": revision,
        "time_ms": TIME_MS + revision,
        "key": f"key/{revision}/{number}",
        "version": 1,
    }


class Cut(msgspec.Struct, frozen=True):
    """A fault: after `after_bytes` of the response, reset the connection, or stall it if `silent`."""

    after_bytes: int
    silent: bool = False


class Ending(msgspec.Struct, frozen=True):
    """A fault: send the existing events, then an `end` message with this error."""

    error: RaftosError


class Refusal(msgspec.Struct, frozen=True):
    """A fault: return this error instead of a stream."""

    error: RaftosError


class Garbage(msgspec.Struct, frozen=True):
    """A fault: send the existing events, then these bytes."""

    data: bytes


Fault = Cut | Ending | Refusal | Garbage


class EventServer:
    """A fake member. Each connection consumes the next of `faults`. It is `lag` revisions behind the log."""

    def __init__(self, log: Log, name: str) -> None:
        self.log = log
        self.name = name
        self.faults: list[Fault] = []
        self.always: Fault | None = None
        self.lag = 0
        self.chunk_bytes = 100_000
        self.requests: list[dict[str, str]] = []
        """The parameters of each request, in order."""
        self.sent_bytes = 0
        self.endpoint = ""
        self._server: asyncio.Server
        self._open: dict[asyncio.Task[Any], asyncio.StreamWriter] = {}

    @property
    def newest(self) -> int:
        return max(0, len(self.log.revisions) - self.lag)

    async def start(self) -> None:
        self._server = await asyncio.start_server(self._serve, "127.0.0.1", 0)
        self.endpoint = f"http://127.0.0.1:{self._server.sockets[0].getsockname()[1]}"

    async def stop(self) -> None:
        self._server.close()
        await self.hang_up()

    async def hang_up(self) -> None:
        """Reset every open connection."""
        serving = list(self._open)
        for task, writer in self._open.items():
            writer.transport.abort()
            task.cancel()
        await asyncio.gather(*serving, return_exceptions=True)

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.current_task()
        assert task
        self._open[task] = writer
        try:
            # `hang_up` cancels this task, which Python 3.11 would log as an error.
            with suppress(ConnectionError, asyncio.IncompleteReadError, asyncio.CancelledError):
                await self._answer((await reader.readuntil(b"\r\n\r\n")).decode(), writer)
        finally:
            del self._open[task]
            writer.close()

    async def _answer(self, head: str, writer: asyncio.StreamWriter) -> None:
        if head.startswith("GET /livez"):
            writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n{}")
            return
        query = urlsplit(head.split()[1]).query
        self.requests.append({name: values[0] for name, values in parse_qs(query).items()})
        fault = self.always or (self.faults.pop(0) if self.faults else None)
        left = fault.after_bytes if isinstance(fault, Cut) else 1 << 60
        async for part in self._response(fault, gzip="Accept-Encoding: gzip" in head):
            writer.write(part[:left])
            await writer.drain()
            self.sent_bytes += len(part[:left])
            left -= len(part[:left])
            if left == 0:
                break
        if isinstance(fault, Cut):
            await asyncio.sleep(3600 if fault.silent else 0)
            writer.transport.abort()

    async def _response(self, fault: Fault | None, *, gzip: bool) -> AsyncIterator[bytes]:
        since = int(self.requests[-1].get("since", self.newest))
        since = max(0, self.newest + since) if since < 0 else since
        if isinstance(fault, Refusal):
            yield _refusal(fault.error)
            return
        encoding = "Content-Encoding: gzip\r\n" if gzip else ""
        yield f"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n{encoding}\r\n".encode()
        compressor = zlib.compressobj(wbits=zlib.MAX_WBITS | 16)
        async for block in self._blocks(since, fault):
            data = compressor.compress(block) + compressor.flush(zlib.Z_SYNC_FLUSH) if gzip else block
            for start in range(0, len(data), self.chunk_bytes):
                chunk = data[start : start + self.chunk_bytes]
                yield b"%x\r\n%b\r\n" % (len(chunk), chunk)
        yield b"0\r\n\r\n"

    async def _blocks(self, position: int, fault: Fault | None) -> AsyncIterator[bytes]:
        while True:
            newest = self.newest
            for revision in range(position + 1, newest + 1):
                for block in _revision(revision, self.log.revisions[revision - 1]):
                    yield block
            position = max(position, newest)
            if isinstance(fault, Garbage):
                yield fault.data
            if isinstance(fault, Ending):
                yield b"event: end\ndata: %b\n\n" % msgspec.json.encode({"error": fault.error.body()})
                return
            bookmark = {"revision": newest, "member": self.name, "age_ms": 7}
            yield b"event: bookmark\nid: %d\ndata: %b\n\n" % (newest, msgspec.json.encode(bookmark))
            await self._wait_for_events(position)

    async def _wait_for_events(self, position: int) -> None:
        """Wait for new events, or until the next bookmark is due."""
        async with self.log.changed:
            with suppress(TimeoutError):
                async with asyncio.timeout(BOOKMARK_EVERY_S):
                    await self.log.changed.wait_for(lambda: self.newest > position)


def _revision(revision: int, events: list[dict[str, Any]]) -> Iterator[bytes]:
    for event in events:
        mark = b"id: %d\n" % revision if event is events[-1] else b""
        yield b"event: kv.written\n%bdata: %b\n\n" % (mark, msgspec.json.encode(event))


def _refusal(error: RaftosError) -> bytes:
    body = msgspec.json.encode({"error": error.body()})
    head = f"HTTP/1.1 {error.http_status} No\r\nContent-Type: application/json\r\n"
    return f"{head}Content-Length: {len(body)}\r\n\r\n".encode() + body


@asynccontextmanager
async def event_servers(count: int = 1) -> AsyncIterator[list[EventServer]]:
    """Start `count` fake members that share one log, and stop them on exit."""
    log = Log()
    started = [EventServer(log, f"n{number + 1}") for number in range(count)]
    for teller in started:
        await teller.start()
    try:
        yield started
    finally:
        for teller in started:
            await teller.stop()
