"""`GET /v1/snapshot`: the whole state of this member as one file.

The file is made, or an existing one is held, before the first byte is sent; it is read piece by piece on a
thread, as fast as the reader takes it, and let go when the reader leaves. What breaks in the middle breaks
the connection, so that nobody takes a part for the whole: the length was said before.
"""

from __future__ import annotations

import asyncio

import structlog

from raftos.api.http.responses import Outlet, StreamAnswer
from raftos.consensus.base import Snapshot
from raftos.errors import LimitReached, RaftosError
from raftos.member.member import Member
from raftos.rpc.base import Identity
from raftos.rpc.snapshot import SAVE, Save

PIECE_BYTES = 256 * 1024
MAX_READERS = 4
"""So many may read snapshots of one member at once: each keeps the disk busy."""

_log = structlog.get_logger(__name__)


class SnapshotService:
    def __init__(self, member: Member) -> None:
        self._member = member
        self._readers = 0
        self.served = (SAVE.by(self._save),)

    async def _save(self, wanted: Save, _who: Identity, deadline: float) -> StreamAnswer:
        if self._readers >= MAX_READERS:
            raise LimitReached(f"{MAX_READERS} snapshots of this member are being read; try another member")
        self._readers += 1
        try:
            return await self._begin(wanted.consistency, deadline)
        except BaseException:  # However it ends, also by cancelling: this reader no longer counts.
            self._readers -= 1
            raise

    async def _begin(self, consistency: str, until: float) -> StreamAnswer:
        consensus = self._member.consensus
        if consistency == "linearizable":
            await consensus.read_barrier(until)
        snapshot = await consensus.snapshot(until)

        async def run(outlet: Outlet) -> None:
            try:
                with snapshot:
                    await _send(snapshot, outlet)
            finally:
                self._readers -= 1

        headers = f"Raftos-Snapshot-Index: {snapshot.index}\r\n"
        return StreamAnswer(200, b"", SAVE.media, headers, run=run, size_bytes=snapshot.size_bytes)


async def _send(snapshot: Snapshot, outlet: Outlet) -> None:
    """Raises ConnectionResetError where the file cannot be read to its end."""
    sent = 0
    while sent < snapshot.size_bytes:
        try:
            piece = await asyncio.to_thread(snapshot.read, sent, PIECE_BYTES)
        except RaftosError as error:
            _log.error("a snapshot was not sent to its end", reason=error.message)
            raise ConnectionResetError("the snapshot cannot be read") from error
        if not piece:
            raise ConnectionResetError("the snapshot was truncated")
        outlet.write(piece)
        sent += len(piece)
        await outlet.drained()
