"""Runs a backup operation on a thread, and its requests to the cluster on the client's event loop."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Callable, Coroutine
from concurrent.futures import CancelledError, Future
from typing import Any, BinaryIO, TypeVar

from raftos.backup.results import DamagedBackup, Progress
from raftos.chunks.content import Content
from raftos.client.backup.chunk_reader import ChunkReader
from raftos.client.cluster_status import fetch_status
from raftos.client.core import Core
from raftos.client.files.bundler import Chunk
from raftos.client.files.sender import Sender
from raftos.client.snapshot import SnapshotSource
from raftos.common.progress import OnPhase, Phase, ignore_phase
from raftos.errors import Denied, RaftosError, Unauthorized, Unavailable
from raftos.rpc.chunks import LACKING, FindLacking
from raftos.rpc.secrets import EXPORT, ExportKeys, StoreKeys
from raftos.state.domains.files import MAX_CHUNKS, Needed, NeededChunks

Value = TypeVar("Value")


class BackupWorker:
    """The cluster as the source or destination of one operation; public methods are for its thread."""

    def __init__(
        self, core: Core, progress: Progress | None, *, stale: bool = False, on_phase: OnPhase | None = None
    ) -> None:
        self.stale = stale
        self._on_phase = on_phase or ignore_phase
        self._snapshots = SnapshotSource(core, stale=stale, on_phase=self._on_phase)
        self._core = core
        self._progress = progress
        self._loop = asyncio.get_running_loop()
        self._reader = ChunkReader(core, stale=stale)
        self._sender = Sender(core)
        self._requests: set[asyncio.Task[Any]] = set()
        self._is_stopped = False

    async def run(self, operation: Callable[[BackupWorker], Value]) -> Value:
        """Run `operation` on a thread, and return its result.

        If cancelled, wait until the thread has stopped and released its lock and files.
        """
        thread = self._loop.run_in_executor(None, operation, self)
        try:
            return await asyncio.shield(thread)
        finally:
            self._is_stopped = True
            for request in self._requests:
                request.cancel()
            await asyncio.gather(thread, *self._requests, return_exceptions=True)
            await self._reader.close()
            await self._sender.aclose()

    def progress(self, done_bytes: int, total_bytes: int) -> None:
        """Pass the progress to the caller. Raises CancelledError once the operation is stopped."""
        if self._is_stopped:
            raise CancelledError
        if self._progress is not None:
            self._progress(done_bytes, total_bytes)

    def report(self, phase: Phase) -> None:
        """Pass the current phase to the caller. Raises CancelledError once the operation is stopped."""
        if self._is_stopped:
            raise CancelledError
        self._on_phase(phase)

    def on_wait(self) -> None:
        """Report that another writer has the target. Raises CancelledError once the operation is stopped."""
        self.report(Phase("waiting for the target"))

    def cluster_id(self, timeout_s: float | None) -> str | None:
        """Return the cluster's id, or None if no member responds, also without a quorum.

        Raises Denied or Unauthorized if the login is not valid there.
        """

        async def fetch() -> str | None:
            async with asyncio.timeout(timeout_s):
                return (await fetch_status(self._core)).cluster_id

        try:
            return self._start(fetch()).result()
        except (Denied, Unauthorized):
            raise
        except (RaftosError, TimeoutError):
            return None

    def save_snapshot(self, file: BinaryIO) -> None:
        """Download a snapshot into `file`, and look up where the chunks are."""
        self._start(self._snapshots.download(file)).result()
        self._start(self._reader.refresh()).result()

    def reject_snapshot(self, damage: DamagedBackup) -> None:
        """Mark the last snapshot as damaged, so that the next comes from another member."""
        self._snapshots.reject(damage)

    def store_keys(self) -> StoreKeys:
        """Export the keys that encrypt the cluster's secrets."""
        try:
            return self._start(self._core.ask(EXPORT, ExportKeys())).result()
        except Unavailable:
            if not self.stale:
                raise
            return StoreKeys({}, [])  # The export needs a quorum; the result says that the key is missing.

    def fetch(self, group: int, names: list[bytes]) -> Future[dict[bytes, Content]]:
        """Start reading chunks of one placement group."""
        return self._start(self._reader.read(group, names))

    def lacking(self, names: list[bytes]) -> dict[bytes, int]:
        """Return the placement group of each of these chunks that the cluster needs and is missing."""
        found: dict[bytes, int] = {}
        for start in range(0, len(names), MAX_CHUNKS):
            found |= self._start(self._lacking(names[start : start + MAX_CHUNKS])).result()
        return found

    def store(self, chunks: list[tuple[bytes, Content, int]]) -> None:
        """Upload chunks, each given as its hash, contents and placement group."""
        contents = [Chunk(name, memoryview(content)) for name, content, _ in chunks]
        self._start(self._sender.store(contents, [group for _, _, group in chunks])).result()

    async def _lacking(self, names: list[bytes]) -> dict[bytes, int]:
        """Return the placement group of each chunk that the cluster is missing, for up to MAX_CHUNKS."""
        by_group: defaultdict[int, list[bytes]] = defaultdict(list)
        for chunk in (await self._core.query(Needed(b"".join(names)), NeededChunks)).items:
            by_group[chunk.group].append(chunk.hash)
        found: dict[bytes, int] = {}
        for group, needed in by_group.items():
            found |= dict.fromkeys((await self._core.ask(LACKING, FindLacking(group, needed))).hashes, group)
        return found

    def _start(self, request: Coroutine[Any, Any, Value]) -> Future[Value]:
        """Schedule a request on the event loop, from the operation's thread."""
        return asyncio.run_coroutine_threadsafe(self._track(request), self._loop)

    async def _track(self, request: Coroutine[Any, Any, Value]) -> Value:
        """Run a request as a task that is cancelled when the operation stops."""
        task = asyncio.create_task(request)
        self._requests.add(task)
        task.add_done_callback(self._requests.discard)
        if self._is_stopped:
            task.cancel()
        return await task
