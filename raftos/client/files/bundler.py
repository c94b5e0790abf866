"""Batches concurrent uploads of small files into bundles, which are written together.

Each bundle needs two log entries: a claim, which registers its chunks, and a commit. A file is sent
immediately if no bundle from its queue is in flight. To save log entries, later files wait until their queue
holds as many files as are in flight, or ENOUGH. More bundles overlap if they take long
(`common/pipeline.py`). Each file gets its own result or error.

Clients and members both use this class; their `BundleTransport` commits the commands and stores the chunks.
"""

from __future__ import annotations

import asyncio
import os
import time
from collections import Counter, deque
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from itertools import chain
from typing import Any, NamedTuple, Protocol, TypeVar

from msgspec import UNSET

from raftos.common.pipeline import PipelineDepth
from raftos.errors import NotReady, OutcomeUnknown, RaftosError, error_for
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
    Expected,
    WrittenMany,
    folders_above,
)

FLIGHTS = 4
ENOUGH = 32
INTERVAL_S = 0.01
"""The round trip that allows one more bundle in flight. A bundle costs as much CPU as several log entries."""
BUNDLE_BYTES = 3 * 1024 * 1024
"""The maximum bytes of content in one bundle: a batch of small files that is sent as one request."""

Value = TypeVar("Value")


class Chunk(NamedTuple):
    """A chunk's hash and data. The buffer must not change until the chunk is sent."""

    name: bytes
    data: memoryview


class BundleItem(NamedTuple):
    """A small file to write, consisting of one chunk. Its path is already validated."""

    path: str
    chunk: Chunk
    sha256: str
    expect_version: Expected = None
    headers: dict[str, str] = {}  # noqa: RUF012 - never mutated
    by_s3: bool = False


class BundleTransport(Protocol):
    """The cluster operations needed to upload small files in batches.

    `who` is the principal that writes the files, if the bundler serves several principals.
    """

    async def submit(self, who: Any, command: Command, answer: type[Value]) -> Value:
        """Apply a command exactly once and return its result. Raises RaftosError."""

    async def spread(self, chunks: Sequence[Chunk], claimed: ClaimedMany) -> list[int]:
        """Store each chunk durably on a majority of its replicas; return the bytes sent for each."""


class _Waiting(NamedTuple):
    short: BundleItem
    done: asyncio.Future[tuple[int, int]]


class Bundler:
    def __init__(self, way: BundleTransport) -> None:
        self._transport = way
        self._queues: dict[tuple[int, Any], deque[_Waiting]] = {}
        """Waiting files by placement group and principal, in arrival order."""
        self._flights: dict[asyncio.Task[None], Counter[tuple[int, Any]]] = {}
        """The tasks that are uploading a batch of files, each with the number of files taken from its
        queue.
        """
        self._depth = PipelineDepth(FLIGHTS, INTERVAL_S)
        self._in_flight_bytes = 0
        self._dispatch_scheduled = False

    def put(self, short: BundleItem, group: int, who: Any = None) -> asyncio.Future[tuple[int, int]]:
        """Queue a file. The future has its version and the bytes sent, or a RaftosError."""
        loop = asyncio.get_running_loop()
        waiting = _Waiting(short, loop.create_future())
        self._queues.setdefault((group, who), deque()).append(waiting)
        if not self._dispatch_scheduled:
            # Defer sending, so that files written in the same event loop iteration share one batch.
            self._dispatch_scheduled = True
            loop.call_soon(self._dispatch)
        return waiting.done

    async def close(self) -> None:
        """Drop the queued files and cancel the uploads in flight. Their callers get Unavailable."""
        for each in chain.from_iterable(self._queues.values()):
            if not each.done.done():
                each.done.set_exception(NotReady("the write was not applied, because of a shutdown"))
        self._queues.clear()
        for flight in self._flights:
            flight.cancel()
        await asyncio.gather(*self._flights, return_exceptions=True)

    def _dispatch(self) -> None:
        """Start a bundle for each queue that is due, while the pipeline has room."""
        self._dispatch_scheduled = False
        while self._queues and self._depth.has_room(len(self._flights), self._in_flight_bytes):
            in_flight = Counter[tuple[int, Any]]()
            if self._depth.should_fill(len(self._flights)):
                in_flight = sum(self._flights.values(), in_flight)
            due = (key for key, queue in self._queues.items() if len(queue) >= min(in_flight[key], ENOUGH))
            if (key := next(due, None)) is None or self._lingers(len(self._queues[key])):
                return
            queue = self._queues.pop(key)
            taken = _take_bundle(queue)
            if queue:
                # Move the queue's remaining files to the back, so that the other queues are served first.
                self._queues[key] = queue
            if taken:
                flight = asyncio.create_task(self._send_bundle(*key, taken))
                self._flights[flight] = Counter({key: len(taken)})
                size_bytes = sum(len(each.short.chunk.data) for each in taken)
                self._in_flight_bytes += size_bytes
                flight.add_done_callback(partial(self._on_flight_done, size_bytes))

    def _lingers(self, queued: int) -> bool:
        """Whether a bundle that is due should wait for more files."""
        return False

    def _on_flight_done(self, size_bytes: int, flight: asyncio.Task[None]) -> None:
        self._in_flight_bytes -= size_bytes
        del self._flights[flight]
        self._dispatch()

    async def _send_bundle(self, group: int, who: Any, taken: list[_Waiting]) -> None:
        """Write a bundle, and pass each file's result or error to its caller."""
        upload = os.urandom(16)
        sent_at = time.monotonic()
        try:
            outcomes = await self._write(upload, group, who, [each.short for each in taken])
        except BaseException as error:  # Pass the error to the caller of each file.
            failure = error if isinstance(error, RaftosError) else RaftosError(f"the write failed: {error!r}")
            if isinstance(error, asyncio.CancelledError):
                failure = OutcomeUnknown("a shutdown interrupted the write; it may or may not be applied")
            for each in taken:
                if not each.done.done():
                    each.done.set_exception(type(failure)(failure.message, leader=failure.leader))
            if not isinstance(error, RaftosError):
                raise
            # Best effort: the cluster expires an abandoned upload within an hour anyway.
            with suppress(RaftosError):
                await self._abandon(upload, who)
            return
        self._depth.record(sent_at, time.monotonic(), len(taken))
        for each, outcome in zip(taken, outcomes, strict=True):
            if each.done.done():
                continue
            if isinstance(outcome, RaftosError):
                each.done.set_exception(outcome)
            else:
                each.done.set_result(outcome)

    async def _abandon(self, upload: bytes, who: Any) -> None:
        await self._transport.submit(who, Abandon(upload), Abandoned)

    async def _write(
        self, upload: bytes, group: int, who: Any, files: Sequence[BundleItem]
    ) -> list[tuple[int, int] | RaftosError]:
        """Write a batch of small files; return each file's (version, bytes sent) or error.

        Raises if the whole batch fails.
        """
        chunks = [each.chunk for each in files]
        names = tuple(each.name for each in chunks)
        sizes = tuple(len(each.data) for each in chunks)
        items = tuple(
            Bundled(
                path=each.path,
                chunk=place,
                size_bytes=len(each.chunk.data),
                sha256=each.sha256,
                expect_version=each.expect_version,
                headers=each.headers,
                by_s3=each.by_s3 or UNSET,
            )
            for place, each in enumerate(files)
        )
        claim = ClaimMany(upload, group, names, sizes)
        commit = CommitMany(upload, items)
        written, sent = await self._store_and_commit(who, chunks, claim, commit)
        return [
            error_for(result.code, result.message) if result.code else (result.version, sent_bytes)
            for result, sent_bytes in zip(written.items, sent, strict=True)
        ]

    async def _store_and_commit(
        self, who: Any, chunks: Sequence[Chunk], claim: ClaimMany, commit: CommitMany
    ) -> tuple[WrittenMany, Sequence[int]]:
        """Claim the chunks, store them, and commit; return the results and the bytes sent for each."""
        claimed = await self._transport.submit(who, claim, ClaimedMany)
        sent = await self._transport.spread(chunks, claimed)
        return await self._transport.submit(who, commit, WrittenMany), sent


def _take_bundle(queue: deque[_Waiting]) -> list[_Waiting]:
    """Remove and return the files at the head of the queue that fit in one upload request."""
    taken: list[_Waiting] = []
    paths: set[str] = set()
    folders: dict[str, int] = {}
    size_bytes = parts = 0
    while queue and len(taken) < MAX_BUNDLED:
        short = queue[0].short
        folder, depth = folders_above(short.path)
        size_bytes += len(short.chunk.data)
        parts += 0 if folder in folders else depth
        if short.path in paths or (taken and (size_bytes > BUNDLE_BYTES or parts > MAX_FOLDERS)):
            break
        folders[folder] = depth
        paths.add(short.path)
        if queue[0].done.done():  # Skip a file whose caller has cancelled the write.
            queue.popleft()
        else:
            taken.append(queue.popleft())
    return taken
