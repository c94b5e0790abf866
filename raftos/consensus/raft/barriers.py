"""Read index (thesis section 6.4): a linearizable read sees every write acknowledged before it started.

1. The leader waits until an entry of its own term has committed. Until then its commit index may be stale.

2. The leader records its commit index as the read index, and only then sends `Confirm` to the voters.

3. A voter responds with `Confirmed` if its term is the leader's. A quorum of responses proves that no newer
   leader had been elected when the round started.

4. The read completes once the local state machine has applied the read index.

All pending reads share one round. A read that arrives during a round needs a later one, because responses
already in flight may predate the read. Several rounds overlap if they take long (`common/pipeline.py`).

A caller that only wants the leadership confirmed skips steps 1 and 4, and so waits for no disk.

A follower replaces steps 1 to 3 with a `BarrierAsked` request to the leader, shared by all reads that were
pending when it was sent. These requests overlap in the same way.
"""

from __future__ import annotations

import heapq
import math
from collections import deque
from collections.abc import Hashable
from dataclasses import dataclass
from typing import NamedTuple

from raftos.common.pipeline import PipelineDepth
from raftos.consensus.raft.core import RaftCore
from raftos.consensus.raft.messages import BarrierAnswered, BarrierAsked, Confirm, Confirmed
from raftos.errors import NoQuorum


@dataclass(frozen=True)
class _Read:
    """A linearizable read, from a local caller or on behalf of a follower."""

    deadline: float
    token: Hashable = None
    """Identifies the local caller waiting for this read; None if a follower requested the read index."""
    peer: str = ""
    generation: int = 0
    """Identifies the connection that a follower's request came on; the response is sent only on that one."""
    request_id: int = 0
    awaits_apply: bool = True


@dataclass
class _ConfirmationRound:
    """One round of the leader's quorum check: the read index it confirms, and the reads that share it."""

    id: int
    term: int
    read_index: int
    reads: list[_Read]
    confirmed: set[str]
    started_at: float


@dataclass
class _IndexRequest:
    """A follower's request for a read index, and the local reads that share it."""

    reads: list[_Read]
    sent_at: float


class _AwaitingApply(NamedTuple):
    """A read whose index is known, but not applied yet. `sequence` keeps the heap in arrival order."""

    read_index: int
    sequence: int
    read: _Read


class Barriers:
    """The linearizable reads in progress on one member, whether it is the leader or a follower."""

    def __init__(self, core: RaftCore) -> None:
        self._core = core
        self._pending_reads: list[_Read] = []
        self._rounds: deque[_ConfirmationRound] = deque()
        """The unconfirmed rounds, oldest first. All are of the same term."""
        self._round_depth = PipelineDepth(1)
        self._round_id = 0
        self._confirm_sent_at = 0.0
        self._index_requests: dict[int, _IndexRequest] = {}
        self._request_depth = PipelineDepth(1)
        self._requested_from: str | None = None
        """The leader that `_index_requests` were sent to."""
        self._awaiting_apply: list[_AwaitingApply] = []
        self._sequence = 0
        self.applied_index = 0

    def read(self, token: Hashable, deadline: float, *, applied: bool = True) -> None:
        """Queue a local linearizable read, which `token` identifies in the output."""
        self._pending_reads.append(_Read(deadline, token, awaits_apply=applied))

    def handle_index_request(self, peer: str, message: BarrierAsked) -> None:
        """Queue a follower's read index request, or respond with 0 if this member is not the leader."""
        if self._core.is_leader:
            # The queued read needs no deadline: a follower limits its read index requests in flight, so they
            # cannot pile up.
            generation = self._core.links[peer]
            self._pending_reads.append(_Read(math.inf, None, peer, generation, message.id))
        else:
            self._core.send(peer, BarrierAnswered(message.id, 0))

    def advance(self) -> None:
        """Requeue reads after a leader change, then start or retry the confirmation of pending reads.

        The leader checks its leadership with a quorum; a follower asks the leader for a read index.
        """
        if self._rounds and (not self._core.is_leader or self._rounds[0].term != self._core.term):
            self._pending_reads[:0] = [read for round_ in self._rounds for read in round_.reads]
            self._rounds.clear()
        if self._index_requests and self._core.leader != self._requested_from:
            self._requeue_requested()
        if self._core.is_leader:
            self._advance_leader()
        else:
            self._advance_follower()

    def _advance_leader(self) -> None:
        """Complete confirmed rounds, resend the newest, and start a round for the pending reads."""
        core = self._core
        # Recheck the quorum that confirms leadership: after a voter's removal, fewer responses may suffice.
        self._finish_if_confirmed()
        if self._rounds and core.now - self._confirm_sent_at >= core.timings.heartbeat_s:
            self._send_newest_round()
        has_room = self._round_depth.has_room(len(self._rounds))
        reads = self._take_startable() if self._pending_reads and has_room else None
        if reads:
            self._round_id += 1
            self._rounds.append(
                _ConfirmationRound(
                    id=self._round_id,
                    term=core.term,
                    read_index=core.commit_index,
                    reads=reads,
                    confirmed=set(),
                    started_at=core.now,
                )
            )
            self._send_newest_round()

    def _take_startable(self) -> list[_Read]:
        """Take the pending reads for a round. Those that use its read index need a current commit index."""
        pending = self._pending_reads
        if self._has_committed_in_term():
            self._pending_reads = []
            return pending
        self._pending_reads = [read for read in pending if read.awaits_apply]
        return [read for read in pending if not read.awaits_apply]

    def _has_committed_in_term(self) -> bool:
        """Whether this leader has committed an entry of its term, so that its commit index is current."""
        core = self._core
        # The flag `read_own_term` is always on, except in simulation tests that show that a new leader would
        # serve stale reads without this check.
        return not core.rules.read_own_term or core.journal.term_at(core.commit_index) == core.term

    def _send_newest_round(self) -> None:
        """Send `Confirm` for the newest round to the voters, and count the leader's own."""
        core = self._core
        newest = self._rounds[-1]
        self._confirm_sent_at = core.now
        core.broadcast(Confirm(newest.term, newest.id))
        if core.journal.synced_term == core.term and core.is_voter:
            self.handle_confirmed(core.member_id, Confirmed(newest.term, newest.id))

    def handle_confirm(self, peer: str, message: Confirm) -> None:
        """Confirm to the leader that its term is still current.

        This needs no sync: a vote is durable before it is sent, so this member has sent none in a later term.
        """
        core = self._core
        # Confirm only a leader of this member's current term. Simulation tests turn `read_match_term` off to
        # show that a deposed leader would otherwise be confirmed.
        if message.term == core.term or not core.rules.read_match_term:
            core.send(peer, Confirmed(message.term, message.round))

    def handle_confirmed(self, peer: str, message: Confirmed) -> None:
        """Count a response for its round, and for the earlier ones: it was sent after they started, too."""
        if any((message.round, message.term) == (round_.id, round_.term) for round_ in self._rounds):
            for round_ in self._rounds:
                if round_.id <= message.round:
                    round_.confirmed.add(peer)
            self._finish_if_confirmed()

    def _finish_if_confirmed(self) -> None:
        """Give the waiting reads their read index, once a quorum has confirmed this member's leadership."""
        core = self._core
        while self._rounds and len(self._rounds[0].confirmed.intersection(core.voters)) >= core.majority:
            round_ = self._rounds.popleft()
            self._round_depth.record(round_.started_at, core.now, len(round_.reads))
            # Reads that arrived during this leadership check need a later one, or they could be stale. Only
            # simulation tests turn `read_new_round` off, to demonstrate that.
            if not core.rules.read_new_round:
                for later in self._rounds:
                    round_.reads += later.reads
                round_.reads += self._pending_reads
                self._rounds.clear()
                self._pending_reads = []
            for read in round_.reads:
                self._resolve(read, round_.read_index)

    def _advance_follower(self) -> None:
        """As a follower, reject peers' read index requests, and ask the leader for one for local reads."""
        core = self._core
        remote_reads = [read for read in self._pending_reads if read.token is None]
        for read in remote_reads:
            core.respond(read.peer, read.generation, BarrierAnswered(read.request_id, 0))
        if remote_reads:
            self._pending_reads = [read for read in self._pending_reads if read.token is not None]
        has_room = self._request_depth.has_room(len(self._index_requests))
        if self._pending_reads and has_room and core.leader is not None:
            self._round_id += 1
            self._index_requests[self._round_id] = _IndexRequest(self._pending_reads, core.now)
            self._pending_reads = []
            self._requested_from = core.leader
            core.send(core.leader, BarrierAsked(self._round_id))

    def handle_index_response(self, peer: str, message: BarrierAnswered) -> None:
        """Give the reads of a request the leader's read index, or requeue them if it has none."""
        if peer != self._requested_from:
            return
        request = self._index_requests.pop(message.id, None)
        if request is None:
            return
        if message.index == 0:
            self._pending_reads[:0] = request.reads
            return
        self._request_depth.record(request.sent_at, self._core.now, len(request.reads))
        for read in request.reads:
            self._resolve(read, message.index)

    def _requeue_requested(self) -> None:
        """Requeue the reads that wait for a read index, because the leader disconnected or changed."""
        self._pending_reads[:0] = [read for each in self._index_requests.values() for read in each.reads]
        self._index_requests.clear()

    def _resolve(self, read: _Read, index: int) -> None:
        """Send a confirmed read index to the follower that asked, or finish a local read once applied."""
        if read.token is None:
            self._core.respond(read.peer, read.generation, BarrierAnswered(read.request_id, index))
        elif index <= self.applied_index or not read.awaits_apply:
            self._core.finish(read.token, index)
        else:
            self._sequence += 1
            heapq.heappush(self._awaiting_apply, _AwaitingApply(index, self._sequence, read))

    def applied(self, index: int) -> None:
        """Record the applied index, and complete the reads that were waiting for it."""
        self.applied_index = index
        while self._awaiting_apply and self._awaiting_apply[0].read_index <= index:
            read_index, _, read = heapq.heappop(self._awaiting_apply)
            self._core.finish(read.token, read_index)

    def lost_link(self, peer: str) -> None:
        """Handle a disconnected peer: drop its read index requests, and requeue the reads sent to it."""
        self._pending_reads = [read for read in self._pending_reads if read.peer != peer]
        if self._requested_from == peer:
            self._requeue_requested()

    def expire(self) -> None:
        """Fail the reads whose deadline has passed. Called on timer ticks, not for every message."""
        now = self._core.now
        self._pending_reads = self._drop_expired(self._pending_reads, now)
        for round_ in self._rounds:
            round_.reads = self._drop_expired(round_.reads, now)
        for request in self._index_requests.values():
            request.reads = self._drop_expired(request.reads, now)
        late = [item for item in self._awaiting_apply if item.read.deadline <= now]
        if late:
            self._awaiting_apply = [item for item in self._awaiting_apply if item.read.deadline > now]
            heapq.heapify(self._awaiting_apply)
            self._drop_expired([item.read for item in late], now)

    def _drop_expired(self, reads: list[_Read], now: float) -> list[_Read]:
        """Fail the overdue local reads with NoQuorum, and return the reads that are not overdue."""
        if all(read.deadline > now for read in reads):
            return reads
        for read in reads:
            if read.deadline <= now and read.token is not None:
                self._core.finish(read.token, NoQuorum("no leader could be confirmed in time"))
        return [read for read in reads if read.deadline > now]
