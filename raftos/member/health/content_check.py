"""Has all members hash their rows at the same log index, so that the leader can compare them.

Nothing enters the log. The initiator picks an index that no member has passed: the last one in an idle
cluster, otherwise one that the current load will soon reach. Each member opens a view of its state there,
hashes it on a thread, and includes the digest in its reports (`reports.py`).
"""

from __future__ import annotations

import asyncio
import sqlite3
from collections import deque
from contextlib import closing

import structlog

from raftos.common.pacing import Pacer
from raftos.consensus.base import Consensus
from raftos.errors import InvalidInput, RaftosError
from raftos.member.health.low_priority import run_in_background
from raftos.state.machine import Machine
from raftos.state.view import StateView, Viewed

REQUEST = b"digest"
ATTEMPTS = 5
SAMPLE_S = 0.25
"""The chosen index is as far ahead as the log grew in this time."""
REACH_POLLS = 8
REQUEST_TIMEOUT_S = 1.0
KEPT_DIGESTS = 2
"""A slow member's digest can still be compared after the others have finished the next check."""
_TOO_LATE = b"late"

_log = structlog.get_logger(__name__)


class ContentCheck:
    def __init__(self, consensus: Consensus, machine: Machine) -> None:
        self._consensus = consensus
        self._machine = machine
        self._pacer = Pacer(lambda: machine.applied_index)
        self._hashing: asyncio.Future[bytes] | None = None
        self.digests: deque[tuple[int, bytes]] = deque(maxlen=KEPT_DIGESTS)
        self.problem: str | None = None
        """Why the last check failed."""

    async def start_round(self) -> bool:
        """Have all reachable members start a check; False if no index suited all of them."""
        for _ in range(ATTEMPTS):
            before = self._consensus.status().last_index
            await asyncio.sleep(SAMPLE_S)
            status = self._consensus.status()
            index = status.last_index + max(0, status.last_index - before)
            peers = {*status.voters, *status.learners} - {status.member_id}
            if not self._schedule(index):
                continue
            if all(await asyncio.gather(*(self._request(peer, index) for peer in peers))):
                for _ in range(REACH_POLLS):
                    if self._machine.applied_index >= index:
                        return True
                    await asyncio.sleep(SAMPLE_S)
        return False

    async def wait(self) -> None:
        """Wait until this member's check in progress has ended."""
        if self._hashing is not None:
            await asyncio.wait([self._hashing])

    async def _request(self, peer: str, index: int) -> bool:
        """Request a peer's check at `index`. Returns False only if the peer has passed that index."""
        try:
            return (
                await self._consensus.ask(peer, b"%s %d" % (REQUEST, index), REQUEST_TIMEOUT_S) != _TOO_LATE
            )
        except (RaftosError, TimeoutError):
            return True

    async def receive(self, _peer_id: str, content: bytes) -> bytes:
        """Schedule the check that a peer requests, or respond that its index has passed."""
        if not content.isdigit():
            raise InvalidInput("a content check needs a log index")
        return b"" if self._schedule(int(content)) else _TOO_LATE

    def _schedule(self, index: int) -> bool:
        """Schedule hashing the state at `index`. Returns False if this member has passed it."""
        return self._machine.request_view(index, lambda view: self._start(index, view))

    def _start(self, index: int, view: Viewed) -> None:
        """Start hashing a view of the state in the background, and cancel the previous check."""
        if not isinstance(view, StateView):  # A state that cannot be saved or read has its own alarm.
            _log.warning("skipping a content check", reason=str(view))
            return
        self._pacer.cancelled.set()
        self._pacer = pacer = Pacer(lambda: self._machine.applied_index)

        def digest() -> bytes:
            with closing(view):
                return view.digest(pacer)

        self._hashing = run_in_background(digest)
        self._hashing.add_done_callback(lambda done: self._finish(index, done))

    def _finish(self, index: int, done: asyncio.Future[bytes]) -> None:
        """Record the digest of a finished check, or why it failed."""
        try:
            digest = done.result()
        except (InterruptedError, asyncio.CancelledError):
            return
        except (sqlite3.Error, OSError, ValueError) as error:
            self.problem = str(error)
            _log.error("the content check failed", reason=self.problem)
            return
        self.problem = None
        self.record(index, digest)

    def record(self, index: int, digest: bytes) -> None:
        """Add the digest at `index` to those that this member reports."""
        if self.digests and self.digests[-1][0] == index:
            self.digests.pop()
        self.digests.append((index, digest))

    def close(self) -> None:
        self._pacer.cancelled.set()
