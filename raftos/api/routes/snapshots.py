"""`GET /v1/snapshot`: this member's whole state as one file.

A snapshot is created, or an existing one is pinned, before the first byte is sent. It is read in pieces on a
thread, at the client's pace, and released when the client disconnects. An error in mid-transfer aborts the
connection, and the Content-Length lets the client detect the truncation.

Progress travels in the same response as the file, because a load balancer could send a second request to
another member.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from functools import partial

import msgspec
import structlog

from raftos.api.http.connection import chunk
from raftos.api.http.responses import Outlet, StreamResponse
from raftos.consensus.base import Snapshot
from raftos.errors import LimitReached, RaftosError
from raftos.member.member import Member
from raftos.member.snapshot_wait import held_snapshot
from raftos.rpc.base import Identity
from raftos.rpc.snapshot import SAVE, Preparation, Save

PIECE_BYTES = 2**20
MAX_READERS = 4
"""Maximum concurrent snapshot downloads from one member; each one keeps the disk busy."""

_log = structlog.get_logger(__name__)


class SnapshotService:
    def __init__(self, member: Member) -> None:
        self._member = member
        self._readers = 0
        self.served = (SAVE.by(self._save),)

    async def _save(self, request: Save, _who: Identity, deadline: float) -> StreamResponse:
        """Start a snapshot download, unless too many are in progress. Raises LimitReached."""
        if self._readers >= MAX_READERS:
            raise LimitReached(f"{MAX_READERS} snapshots of this member are being read; try another member")
        self._readers += 1
        try:
            return await self._begin(request, deadline)
        except BaseException:  # Free the download slot on any failure, including cancellation.
            self._free_slot()
            raise

    async def _begin(self, request: Save, until: float) -> StreamResponse:
        """Return the response that streams a snapshot, after progress lines if the client wants them."""
        consensus = self._member.consensus
        if request.consistency == "linearizable":
            quorum_s = self._member.config.request_timeout_ms / 1000
            await consensus.read_barrier(min(until, time.monotonic() + quorum_s))
        applied_index = self._member.machine.applied_index
        index = min(request.min_index or applied_index, applied_index)
        if request.progress:
            return StreamResponse(
                200, b"", SAVE.media, run=partial(self._report_and_send, index), close=self._free_slot
            )
        snapshot = await consensus.snapshot(until, index)

        def close() -> None:
            with snapshot:
                self._free_slot()

        headers = f"Raftos-Snapshot-Index: {snapshot.index}\r\n"
        return StreamResponse(
            200,
            b"",
            SAVE.media,
            headers,
            run=partial(_send, snapshot),
            size_bytes=snapshot.size_bytes,
            close=close,
        )

    def _free_slot(self) -> None:
        self._readers -= 1

    async def _report_and_send(self, index: int, outlet: Outlet) -> None:
        """Stream lines of progress while a snapshot is prepared, and then the snapshot."""

        def report(line: Preparation) -> None:
            outlet.write(chunk(msgspec.json.encode(line) + b"\n"))

        report(Preparation(index, "starting a snapshot"))
        try:
            async with held_snapshot(
                self._member, index, lambda phase: report(Preparation(index, *phase))
            ) as snapshot:
                report(Preparation(snapshot.index, size_bytes=snapshot.size_bytes))
                await _send(snapshot, outlet, chunk)
        except RaftosError as error:
            report(Preparation(index, error=error.body()))


async def _send(snapshot: Snapshot, outlet: Outlet, frame: Callable[[bytes], bytes] = bytes) -> None:
    """Stream the snapshot to the client. Raises ConnectionResetError if it cannot be read in full."""
    sent = 0
    while sent < snapshot.size_bytes:
        try:
            piece = await asyncio.to_thread(snapshot.read, sent, PIECE_BYTES)
        except RaftosError as error:
            _log.error("snapshot download aborted: cannot read the snapshot", reason=error.message)
            raise ConnectionResetError("the snapshot cannot be read") from error
        if not piece:
            raise ConnectionResetError("the snapshot was truncated")
        outlet.write(frame(piece))
        sent += len(piece)
        await outlet.drained()
