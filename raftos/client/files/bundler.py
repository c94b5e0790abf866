"""Batches concurrent uploads of small files into one claim and one commit.

A file that finds its line free leaves at once. Each bundle costs two log entries, so later files wait until
they are as many as those in flight, or ENOUGH. Each has its own answer, or its own error.

Clients and members have the same line; how commands are agreed on and chunks come to the disks is theirs
(`BundleTransport`).
"""

from __future__ import annotations

import asyncio
import os
from collections import Counter, deque
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, NamedTuple, Protocol, TypeVar

from raftos.errors import RaftosError, error_for
from raftos.state.command import Command
from raftos.state.domains.files import (
    MAX_BUNDLED,
    MAX_FOLDERS,
    Abandon,
    Abandoned,
    Bundled,
    ClaimedMany,
    ClaimMany,
    CommitMany,
    WrittenMany,
    folders_above,
)

FLIGHTS = 4
ENOUGH = 32
BUNDLE_BYTES = 3 * 1024 * 1024
"""As much as travels in one request."""

Value = TypeVar("Value")


class Chunk(NamedTuple):
    """A chunk by its hash. The bytes have to stay as they are until it is sent."""

    name: bytes
    data: memoryview


class Short(NamedTuple):
    """A file to be made, of one chunk. It was checked that its path can be one."""

    path: str
    chunk: Chunk
    sha256: str
    expect_version: int | None = None
    headers: dict[str, str] = {}  # noqa: RUF012 - nobody changes it


class BundleTransport(Protocol):
    """`who` is whoever the files are written for, where that is not the same for all."""

    async def submit(self, who: Any, command: Command, answer: type[Value]) -> Value:
        """Have a command applied once. Raises RaftosError."""

    async def spread(self, chunks: Sequence[Chunk], claimed: ClaimedMany) -> list[int]:
        """Have chunks synced by a majority of their holders; the bytes of each that had to travel."""


class _Waiting(NamedTuple):
    short: Short
    done: asyncio.Future[tuple[int, int]]


class Bundler:
    def __init__(self, way: BundleTransport) -> None:
        self._way = way
        self._lines: dict[tuple[int, Any], deque[_Waiting]] = {}
        """By group and by whoever writes, in the order in which they came."""
        self._flights: dict[asyncio.Task[None], Counter[tuple[int, Any]]] = {}
        """With the number of files that each took from its line."""
        self._departing = False

    async def put(self, short: Short, group: int, who: Any = None) -> tuple[int, int]:
        """Write a file; its version, and the bytes that had to travel. Raises RaftosError."""
        loop = asyncio.get_running_loop()
        waiting = _Waiting(short, loop.create_future())
        self._lines.setdefault((group, who), deque()).append(waiting)
        if not self._departing:
            # Not at once: what is written in the same turn of the event loop leaves together.
            self._departing = True
            loop.call_soon(self._depart)
        return await waiting.done

    async def close(self) -> None:
        """Give up what is under way, when nobody waits any more."""
        self._lines.clear()
        for flight in self._flights:
            flight.cancel()
        await asyncio.gather(*self._flights, return_exceptions=True)

    def _depart(self) -> None:
        self._departing = False
        while self._lines and len(self._flights) < FLIGHTS:
            flying = sum(self._flights.values(), Counter[tuple[int, Any]]())
            due = (key for key, line in self._lines.items() if len(line) >= min(flying[key], ENOUGH))
            if (key := next(due, None)) is None:
                return
            line = self._lines.pop(key)
            taken = _together(line)
            if line:
                self._lines[key] = line  # After the others.
            if taken:
                flight = asyncio.create_task(self._fly(*key, taken))
                self._flights[flight] = Counter({key: len(taken)})
                flight.add_done_callback(self._landed)

    def _landed(self, flight: asyncio.Task[None]) -> None:
        del self._flights[flight]
        self._depart()

    async def _fly(self, group: int, who: Any, taken: list[_Waiting]) -> None:
        upload = os.urandom(16)
        try:
            outcomes = await self._write(upload, group, who, [each.short for each in taken])
        except BaseException as error:  # It is raised where each file waits.
            failure = error if isinstance(error, RaftosError) else RaftosError(f"the write failed: {error!r}")
            for each in taken:
                if not each.done.done():
                    each.done.set_exception(type(failure)(failure.message, leader=failure.leader))
            if not isinstance(error, RaftosError):
                raise
            # What cannot be said now the cluster finds out by itself within an hour.
            with suppress(RaftosError):
                await self._way.submit(who, Abandon(upload), Abandoned)
            return
        for each, outcome in zip(taken, outcomes, strict=True):
            if each.done.done():
                continue
            if isinstance(outcome, RaftosError):
                each.done.set_exception(outcome)
            else:
                each.done.set_result(outcome)

    async def _write(
        self, upload: bytes, group: int, who: Any, files: Sequence[Short]
    ) -> list[tuple[int, int] | RaftosError]:
        """The version of each file, and what it sent; or its error. Raises what befalls all of them."""
        chunks = [each.chunk for each in files]
        names, sizes = tuple(each.name for each in chunks), tuple(len(each.data) for each in chunks)
        claimed = await self._way.submit(who, ClaimMany(upload, group, names, sizes), ClaimedMany)
        sent = await self._way.spread(chunks, claimed)
        items = tuple(
            Bundled(each.path, place, len(each.chunk.data), each.sha256, each.expect_version, each.headers)
            for place, each in enumerate(files)
        )
        written = await self._way.submit(who, CommitMany(upload, items), WrittenMany)
        return [
            error_for(made.code, made.message) if made.code else (made.version, sent_bytes)
            for made, sent_bytes in zip(written.items, sent, strict=True)
        ]


def _together(line: deque[_Waiting]) -> list[_Waiting]:
    """Take those from the head of a line that fit in one bundle."""
    taken: list[_Waiting] = []
    paths: set[str] = set()
    folders: dict[str, int] = {}
    size_bytes = parts = 0
    while line and len(taken) < MAX_BUNDLED:
        short = line[0].short
        folder, depth = folders_above(short.path)
        size_bytes += len(short.chunk.data)
        parts += 0 if folder in folders else depth
        if short.path in paths or (taken and (size_bytes > BUNDLE_BYTES or parts > MAX_FOLDERS)):
            break
        folders[folder] = depth
        paths.add(short.path)
        if line[0].done.done():  # Whoever wanted it has gone.
            line.popleft()
        else:
            taken.append(line.popleft())
    return taken
