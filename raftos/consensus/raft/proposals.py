"""Batches write requests into log entries, or forwards them to the leader, and returns their results.

    pending --(this member leads)--> in flight in an entry --(applied)---> done
    pending --(a peer leads)-------> forwarded --------------(response)--> done
    in flight | forwarded --(leadership or link lost)--> pending again, marked as sent

The leader batches all pending requests into one entry whenever its pipeline has room. An idle leader thus
proposes immediately, and a busy one writes larger entries. The pipeline holds two entries, and more if
commits take long (`common/pipeline.py`). The last of them waits until it is large enough to justify a sync.
Retrying after a leader change is safe, because the state machine deduplicates by request id.

Renewals of locks and leases go first. Other requests keep their order: each member bounds what it has in
flight (`member/admission.py`), so the members take turns.

At its deadline a call fails with `NoQuorum` if it was never sent, and otherwise with `OutcomeUnknown`.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Hashable, Sequence
from dataclasses import dataclass
from itertools import takewhile

from raftos.common.pipeline import PipelineDepth
from raftos.consensus.base import ExtendEntry
from raftos.consensus.raft.core import RaftCore
from raftos.consensus.raft.engine import MAX_ENTRY_BYTES
from raftos.consensus.raft.guard import REGULAR
from raftos.consensus.raft.messages import ForwardAnswered, Forwarded, Outcome
from raftos.errors import NoQuorum, OutcomeUnknown, Overloaded, TooLarge
from raftos.state.command import are_renewals, encode_entry

MIN_ENTRY_DEPTH = 2
"""The least depth of the leader's pipeline, so that it can send an entry while another is being synced."""
MIN_PIPELINED_REQUESTS = 32
"""How many requests must be pending for the leader to append the entry that fills its pipeline.

Each entry makes every member sync its disk, so small ones are avoided. Fewer requests suffice if they are as
many as an uncommitted entry has.
"""
MIN_FORWARD_DEPTH = 4
"""The least number of `Forwarded` messages that may be in flight. Unlike entries, they cost no sync each."""
MAX_BATCH_REQUESTS = 2_000
"""A longer list of requests is split into several proposals, which bounds the time to apply one entry."""
MAX_MERGED_REQUESTS = 640
"""Proposals are merged only up to this size, because every member applies an entry in one step."""
MAX_BATCH_BYTES = 2**20
"""The size up to which proposals are merged, and into which an oversized list of requests is split."""
_ENTRY_HEADER_BYTES = 64
"""Room for an entry's type, version and timestamps."""
MAX_PROPOSAL_BYTES = MAX_ENTRY_BYTES - _ENTRY_HEADER_BYTES
"""The size limit of one proposal: the largest entry, less its header."""
MAX_PENDING_BYTES = 64 * 2**20
"""The size limit of a member's proposal queue. Further writes would time out, so they get `Overloaded`."""


@dataclass(slots=True)
class _Proposal:
    requests: Sequence[bytes]
    size_bytes: int
    deadline: float
    token: Hashable = None
    """Identifies the local caller waiting for this proposal; None if a peer forwarded it."""
    peer: str = ""
    generation: int = 0
    """Identifies the connection that a forwarded proposal came on; the response is sent only on that one."""
    forward_id: int = 0
    sent: bool = False
    is_urgent: bool = False


@dataclass(slots=True)
class _Batch:
    """The proposals in one entry or `Forwarded` message, with their total requests and bytes."""

    proposals: list[_Proposal]
    sent_at: float
    count: int = 0
    size_bytes: int = 0

    def requests(self) -> list[bytes]:
        return [request for proposal in self.proposals for request in proposal.requests]


class Proposals:
    """The writes that are queued, forwarded or in flight on one member."""

    def __init__(self, core: RaftCore, extend_entry: ExtendEntry | None = None) -> None:
        self._core = core
        self._pending: deque[_Proposal] = deque()
        self._pending_bytes = 0
        self._in_flight: dict[int, _Batch] = {}
        self._entry_depth = PipelineDepth(MIN_ENTRY_DEPTH)
        self._leading_term = 0
        self._forwards: dict[int, _Batch] = {}
        self._forward_depth = PipelineDepth(MIN_FORWARD_DEPTH)
        self._forwarded_to: str | None = None
        self._forward_id = 0
        self._next_expiry = math.inf
        self._extend_entry = extend_entry
        self.paused = False
        """True during a leadership transfer, when no new entries are proposed."""
        self.stamp: tuple[int, int] | None = None
        """The timestamps for the next log entry: (replicated cluster clock, wall clock), in milliseconds.

        None until this member knows the cluster clock's value.
        """

    def propose(self, token: Hashable, requests: Sequence[bytes], deadline: float) -> None:
        """Queue a local caller's requests, or fail the call if they are too large or the queue is full."""
        size = sum(map(len, requests))
        if size > MAX_PROPOSAL_BYTES:
            self._core.finish(token, TooLarge(f"a write is limited to {MAX_PROPOSAL_BYTES} bytes; split it"))
            return
        if self._pending_bytes + size > MAX_PENDING_BYTES:
            kind = NoQuorum if self._core.leader is None else Overloaded
            self._core.finish(
                token, kind("too many writes are waiting on this member; try again, or slow down")
            )
            return
        self._add(_Proposal(requests, size, deadline, token))

    def handle_forwarded(self, peer: str, message: Forwarded) -> None:
        """Queue the requests that a peer forwarded, or respond NOT_LEADER."""
        if not self._core.is_leader:
            self._core.send(peer, ForwardAnswered(message.id, Outcome.NOT_LEADER, []))
            return
        deadline = self._core.now + message.time_left_ms / 1000
        size = sum(map(len, message.requests))
        generation = self._core.links[peer]
        self._add(
            _Proposal(
                message.requests, size, deadline, peer=peer, generation=generation, forward_id=message.id
            )
        )

    def _add(self, proposal: _Proposal) -> None:
        """Queue a proposal: renewals behind the other renewals, and anything else at the end."""
        proposal.is_urgent = are_renewals(proposal.requests)
        if proposal.is_urgent:
            urgent_ahead = list(takewhile(lambda each: each.is_urgent, self._pending))
            self._pending.insert(len(urgent_ahead), proposal)
        else:
            self._pending.append(proposal)
        self._pending_bytes += proposal.size_bytes
        self._next_expiry = min(self._next_expiry, proposal.deadline)

    @property
    def waiting(self) -> bool:
        """Whether any proposal is queued to be appended or forwarded."""
        return bool(self._pending)

    def advance(self) -> None:
        """Requeue proposals after a leader change, then append the pending ones or forward them."""
        core = self._core
        if self._leading_term and (not core.is_leader or core.term != self._leading_term):
            self._lost_leadership()
        if self._forwarded_to is not None and core.leader != self._forwarded_to:
            self._requeue_forwarded()
        if core.is_leader:
            self._leading_term = core.term
            if not self.paused and core.trouble is None and self.stamp is not None:
                self._propose_pending(*self.stamp)
        elif self._pending and core.leader is not None:
            self._forward_pending(core.leader)

    def _propose_pending(self, time_ms: int, wall_ms: int) -> None:
        """As the leader, append the pending proposals in batches, while the pipeline allows it."""
        core = self._core
        while self._pending and self._should_append():
            batch = self._next_batch()
            requests = batch.requests()
            if self._extend_entry is not None:
                requests += self._extend_entry(core.journal.last_index + 1, requests)
            payload = encode_entry(time_ms, requests, wall_ms)
            index = core.engine.propose(core.now, payload)
            self._in_flight[index] = batch

    def _should_append(self) -> bool:
        """Return whether to append the pending requests now, or to keep batching until an entry commits."""
        if not self._in_flight:
            return True
        if not _has_room(self._entry_depth, self._in_flight):
            return False
        if not self._entry_depth.should_fill(len(self._in_flight)):
            return True
        enough = min(MIN_PIPELINED_REQUESTS, *(batch.count for batch in self._in_flight.values()))
        return sum(len(proposal.requests) for proposal in self._pending) >= enough

    def _next_batch(self) -> _Batch:
        """Dequeue as many proposals as fit into one entry or `Forwarded` message, and at least one."""
        batch = _Batch([], self._core.now)
        while self._pending:
            proposal = self._pending[0]
            count = batch.count + len(proposal.requests)
            size_bytes = batch.size_bytes + proposal.size_bytes
            if batch.proposals and not self._can_merge(batch, proposal, count, size_bytes):
                break
            batch.proposals.append(self._pending.popleft())
            batch.count = count
            batch.size_bytes = size_bytes
            proposal.sent = True
            self._pending_bytes -= proposal.size_bytes
        return batch

    def _can_merge(self, batch: _Batch, proposal: _Proposal, count: int, size_bytes: int) -> bool:
        """Return whether `proposal` may join a batch, which would then have this count and size."""
        if not batch.proposals[-1].is_urgent:
            return count <= MAX_MERGED_REQUESTS and size_bytes <= MAX_BATCH_BYTES
        # Renewals are forwarded alone, so that the leader can put them first too. There they share their
        # entry with the next proposal, so that they cannot starve it.
        if self._core.is_leader:
            return size_bytes <= MAX_PROPOSAL_BYTES
        return proposal.is_urgent and count <= MAX_BATCH_REQUESTS and size_bytes <= MAX_BATCH_BYTES

    def _forward_pending(self, leader: str) -> None:
        """As a follower, send the pending proposals to the leader, while the pipeline allows it."""
        core = self._core
        self._forwarded_to = leader
        while self._pending and _has_room(self._forward_depth, self._forwards):
            batch = self._next_batch()
            self._forward_id += 1
            self._forwards[self._forward_id] = batch
            deadline = max(proposal.deadline for proposal in batch.proposals)
            time_left_ms = int(1000 * max(0.0, deadline - core.now))
            core.send(leader, Forwarded(self._forward_id, time_left_ms, batch.requests()))

    def handle_forward_response(self, peer: str, message: ForwardAnswered) -> None:
        """Complete forwarded proposals with the leader's results, or requeue them."""
        if peer != self._forwarded_to:
            return
        batch = self._forwards.pop(message.id, None)
        if batch is None:
            return
        if message.outcome == Outcome.RESULTS:
            self._forward_depth.record(batch.sent_at, self._core.now, batch.count)
            self._finish(batch.proposals, message.results)
        else:
            self._requeue(batch.proposals)

    def applied(self, index: int, results: list[bytes]) -> None:
        """Complete the proposals that this member batched into entry `index`, which has been applied."""
        batch = self._in_flight.pop(index, None)
        if batch is not None:
            self._entry_depth.record(batch.sent_at, self._core.now, batch.count)
            self._finish(batch.proposals, results[: batch.count])

    def _finish(self, batch: list[_Proposal], results: list[bytes]) -> None:
        """Split a batch's results among its proposals, and deliver each to its caller or follower."""
        start = 0
        for proposal in batch:
            end = start + len(proposal.requests)
            own = results[start:end] if len(batch) > 1 else results
            start = end
            if proposal.token is None:
                self._respond(proposal, Outcome.RESULTS, own)
            elif proposal.token is not _EXPIRED:
                self._core.finish(proposal.token, own)

    def _respond(self, proposal: _Proposal, outcome: Outcome, results: list[bytes]) -> None:
        message = ForwardAnswered(proposal.forward_id, outcome, results)
        self._core.respond(proposal.peer, proposal.generation, message)

    def lost_link(self, peer: str) -> None:
        """Handle a disconnected peer: drop the proposals it forwarded, and requeue those forwarded to it.

        The peer resends its own proposals.
        """
        self._drop_pending_of(peer)
        if peer == self._forwarded_to:
            self._requeue_forwarded()

    def _drop_pending_of(self, peer: str) -> None:
        """Drop the queued proposals that `peer` forwarded."""
        if any(proposal.peer == peer for proposal in self._pending):
            self._pending = deque(proposal for proposal in self._pending if proposal.peer != peer)
            self._pending_bytes = sum(proposal.size_bytes for proposal in self._pending)

    def _requeue_forwarded(self) -> None:
        """Requeue all forwarded proposals, because their leader disconnected or stepped down."""
        batches = self._forwards
        self._forwards = {}
        self._forwarded_to = None
        for batch in reversed(batches.values()):
            self._requeue(batch.proposals)

    def _lost_leadership(self) -> None:
        """Requeue the local proposals that were in flight, and reject the forwarded ones."""
        batches = [batch.proposals for batch in self._in_flight.values()]
        batches.append(list(self._pending))
        self._in_flight = {}
        self._leading_term = 0
        self._pending = deque()
        self._pending_bytes = 0
        for batch in reversed(batches):
            self._requeue(batch)

    def _requeue(self, batch: list[_Proposal]) -> None:
        """Put local proposals back at the queue's front, in order; reject forwarded ones as NOT_LEADER."""
        for proposal in reversed(batch):
            if proposal.token is None:
                self._respond(proposal, Outcome.NOT_LEADER, [])
            elif proposal.token is not _EXPIRED:
                self._pending.appendleft(proposal)
                self._pending_bytes += proposal.size_bytes

    def expire(self) -> None:
        """Fail the proposals whose deadline has passed. Called on timer ticks, not for every message."""
        now = self._core.now
        if now < self._next_expiry:
            return
        self._pending = deque(self._drop_expired(self._pending, now))
        self._pending_bytes = sum(proposal.size_bytes for proposal in self._pending)
        waiting = list(self._pending)
        for batch in (*self._in_flight.values(), *self._forwards.values()):
            self._expire_within(batch.proposals, now)
            waiting += batch.proposals
        deadlines = (proposal.deadline for proposal in waiting if proposal.deadline > now)
        self._next_expiry = min(deadlines, default=math.inf)

    def _drop_expired(self, proposals: Sequence[_Proposal], now: float) -> list[_Proposal]:
        """Fail the overdue proposals, and return the others."""
        for proposal in proposals:
            if proposal.deadline <= now:
                if proposal.token is None:
                    # Without a response, the peer would count its forwarded proposal as in flight forever.
                    self._respond(proposal, Outcome.LATE, [])
                else:
                    self._core.finish(proposal.token, _timeout_error(proposal))
        return [proposal for proposal in proposals if proposal.deadline > now]

    def _expire_within(self, batch: list[_Proposal], now: float) -> None:
        """Fail the overdue proposals of a batch that was already appended or forwarded.

        Each is replaced by a placeholder, because the batch's results are matched to proposals by position.
        """
        for position, proposal in enumerate(batch):
            if proposal.deadline <= now and proposal.token is not None:
                self._core.finish(proposal.token, _timeout_error(proposal))
                batch[position] = _Proposal(
                    proposal.requests, proposal.size_bytes, math.inf, _EXPIRED, sent=True
                )


def _has_room(depth: PipelineDepth, in_flight: dict[int, _Batch]) -> bool:
    """Return whether the pipeline allows another batch beside those in flight."""
    return depth.has_room(len(in_flight), sum([batch.size_bytes for batch in in_flight.values()]))


_EXPIRED = object()
"""Replaces the caller's token in a proposal that timed out in flight, so that its result is discarded."""


def _timeout_error(proposal: _Proposal) -> NoQuorum | OutcomeUnknown:
    """Return the error for an overdue proposal, which depends on whether it was ever sent."""
    if proposal.sent:
        return OutcomeUnknown("the write may or may not be applied; retry with the same request id")
    return NoQuorum(
        "no leader accepted the write in time, so it was not applied; check the members with `raftos status`"
    )


def entry_payload(command: bytes) -> bytes:
    """Return the payload that the state machine applies; empty for a no-op or a configuration."""
    return command[1:] if command[0] == REGULAR else b""
