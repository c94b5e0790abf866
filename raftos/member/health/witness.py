"""Has the members hash their rows at the index of a new snapshot, as a second opinion on it.

The leader starts each **round**, at its last log index. Its request travels ahead of all later entries, so a
member has rarely passed that index. Members whose snapshots are due together share one round, and hash only
their copies. Nothing enters the log.
"""

from __future__ import annotations

import asyncio
import math
import sqlite3
import threading
import time
from collections.abc import AsyncGenerator, Callable
from contextlib import closing, suppress
from typing import Protocol

import msgspec
import structlog

from raftos.common.progress import Phase
from raftos.consensus.base import Consensus, Handler, Role
from raftos.errors import NotFound, NotReady, RaftosError, Unreachable
from raftos.member.health.content_check import ContentCheck
from raftos.state.machine import Machine
from raftos.state.storage import is_damage
from raftos.state.view import StateView, Viewed

START = b"round"
HASH = b"hash"
OPINION = b"opinion"
REQUEST_TIMEOUT_S = 2.0
POLL_S = 0.05
WAIT_S = 0.5
MAX_HASHING = 2
KEPT_ROUNDS = 16

Digest = asyncio.Future[bytes | None]
"""Its result is None if the rows could not be hashed."""

_log = structlog.get_logger(__name__)


class Opinion(msgspec.Struct, frozen=True):
    digest: bytes
    is_copy: bool


class Verifier(Protocol):
    """Verifies this member's own snapshots (`node/verifier.py`)."""

    def is_copy(self) -> bool:
        """Return whether the state comes from an unverified snapshot."""

    def join_round(self, index: int, view: StateView) -> Digest | None:
        """Return the future digest of a snapshot at `index`, or None if no snapshot joins this round."""


class Witness:
    """Hashes this member's rows for the snapshots of its peers, and collects their digests for its own."""

    def __init__(
        self, consensus: Consensus, machine: Machine, check: ContentCheck, distrust: Callable[[str], None]
    ) -> None:
        self._distrust = distrust
        self._damage: str | None = None
        self._consensus = consensus
        self._machine = machine
        self._check = check
        self._digests: dict[int, Digest] = {}
        self._index = 0
        self._started_s = -math.inf
        self._notices: set[asyncio.Task[None]] = set()
        self._closed = threading.Event()
        self._verifier: Verifier | None = None
        self.handlers: dict[bytes, Handler] = {START: self._start, HASH: self._hash, OPINION: self._answer}

    def attach(self, verifier: Verifier) -> None:
        """Register the verifier of this member's own snapshots, which then shares the rounds."""
        self._verifier = verifier

    def is_copy(self) -> bool:
        """Whether the state comes from an unverified snapshot, and so may share another member's damage."""
        return self._verifier is not None and self._verifier.is_copy()

    @property
    def is_round_ahead(self) -> bool:
        """Whether this member has yet to apply the entries up to the last round."""
        return self._machine.applied_index < self._index

    async def request_round(self) -> None:
        """Request a hashing round from the leader.

        Raises RaftosError without a leader.
        """
        status = self._consensus.status()
        seen = b"%d" % self._index
        if status.leader_id is None or not status.has_quorum:
            raise NotReady("no leader is known")
        if status.leader_id == status.member_id:
            await self._start(status.member_id, seen)
        else:
            await self._consensus.ask(status.leader_id, b"%s %s" % (START, seen), REQUEST_TIMEOUT_S)

    async def _start(self, _peer_id: str, seen: bytes) -> bytes:
        """As the leader, start a round at the last log index, unless the caller's round is in flight."""
        status = self._consensus.status()
        is_on_its_way = int(seen) < self._index and time.monotonic() - self._started_s < WAIT_S
        if status.role == Role.LEADER and not is_on_its_way:
            self._started_s = time.monotonic()
            index = b"%d" % status.last_index
            for peer in status.connected:
                notice = asyncio.create_task(self._notify(peer, index))
                self._notices.add(notice)
                notice.add_done_callback(self._notices.discard)
            await self._hash(status.member_id, index)
        return b""

    async def _notify(self, peer: str, index: bytes) -> None:
        """Request that a peer hashes its rows at `index`."""
        with suppress(RaftosError):  # Then it has no opinion.
            await self._consensus.ask(peer, b"%s %s" % (HASH, index), REQUEST_TIMEOUT_S)

    async def _hash(self, _peer_id: str, content: bytes) -> bytes:
        """Handle the start of a round: schedule hashing the rows at the requested index."""
        self._index = index = int(content)
        if self._consensus.status().trouble is None:
            self._machine.request_view(index, lambda view: self._on_view(index, view))
        return b""

    def _on_view(self, index: int, view: Viewed) -> None:
        """Start hashing a round's view of the state, unless this member's own snapshot does so."""
        if not isinstance(view, StateView):  # A state that cannot be saved or read has its own alarm.
            return
        hashing = [at for at, each in self._digests.items() if not each.done()]
        digest = self._verifier.join_round(index, view) if self._verifier else None
        if digest is not None:
            view.close()
        elif len(hashing) < MAX_HASHING and index not in hashing:
            digest = asyncio.get_running_loop().run_in_executor(None, self._digest_of, view)
        else:
            view.close()
            return
        self._digests[index] = digest
        digest.add_done_callback(lambda done: self._report(index, done))
        for old in sorted(self._digests)[:-KEPT_ROUNDS]:
            del self._digests[old]

    def _digest_of(self, view: StateView) -> bytes | None:
        """Hash the rows of a view on this thread, and close it. Returns None if that fails."""
        try:
            with closing(view):
                return view.digest(self.require_open)
        except (sqlite3.Error, OSError, ValueError) as error:
            _log.warning("cannot hash the state for a peer's snapshot", reason=str(error))
            # Confirm it, because a view of a state that has just been replaced can look damaged.
            if is_damage(error):
                with suppress(sqlite3.Error, OSError):
                    self._damage = self._machine.damage(*self._machine.tables(), pace=self.require_open)
            return None

    def _report(self, index: int, done: Digest) -> None:
        """Record a round's digest for the health report, and quarantine a state found damaged."""
        if self._damage:
            self._distrust(self._damage)
        if not done.cancelled() and (digest := done.result()):
            self._check.record(index, digest)

    async def _answer(self, _peer_id: str, content: bytes) -> bytes:
        """Return this member's encoded opinion at an index, or nothing if it is not known yet.

        Raises NotFound if there will be none.
        """
        index = int(content)
        if self._consensus.status().trouble is None:
            if (digest := self._digests.get(index)) is None:
                if self._machine.applied_index <= index and self._index <= index:
                    return b""
            elif not (await asyncio.wait([digest], timeout=WAIT_S))[0]:
                return b""
            elif found := digest.result():
                return msgspec.msgpack.encode(Opinion(found, self.is_copy()))
        raise NotFound(f"this member has no digest at entry {index}")

    async def opinions(self, peers: set[str], index: int, deadline: float) -> AsyncGenerator[Opinion]:
        """Yield the peers' opinions as they arrive. Close the iterator to stop early."""
        polls = [asyncio.create_task(self._poll(peer, index, deadline)) for peer in sorted(peers)]
        try:
            while polls:
                await asyncio.wait(polls, return_when=asyncio.FIRST_COMPLETED)
                done = next(each for each in polls if each.done())
                polls.remove(done)
                if opinion := done.result():
                    yield opinion
        finally:
            for poll in polls:
                poll.cancel()

    async def _poll(self, peer: str, index: int, deadline: float) -> Opinion | None:
        """Request a peer's opinion at `index` until it arrives; None if there is none by the deadline."""
        while time.monotonic() < deadline and peer in self._consensus.status().connected:
            self._machine.work.report(Phase("comparing the rows with the other members"))
            try:
                if body := await self._consensus.ask(peer, b"%s %d" % (OPINION, index), REQUEST_TIMEOUT_S):
                    return msgspec.msgpack.decode(body, type=Opinion)
            except RaftosError as error:
                if not isinstance(error, Unreachable):
                    break
            await asyncio.sleep(POLL_S)
        return None

    def require_open(self) -> None:
        """Raise InterruptedError after `close`, to end work for which the process's exit would wait."""
        if self._closed.is_set():
            raise InterruptedError("the member is stopping")

    def close(self) -> None:
        self._closed.set()
        for notice in self._notices:
            notice.cancel()
