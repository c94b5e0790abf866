"""One member's Raft node: takes ticks, messages and proposals, and outputs messages, entries and results.

The replica does no I/O, starts no tasks and reads no clock. As with etcd's `RawNode`, the caller feeds it
inputs, each with the current time, calls `step` to process them, and calls `take` to get the work to be done.
The same code runs in the daemon (`driver.py`) and, on virtual time, in the simulation.

PySyncObj (`engine.py`) is wrapped by the safety checks in `guard.py` and by eight components that share a
`RaftCore`: `Elections` (timer and pre-vote), `FollowerRole` (accepting appends and snapshots), `Replication`
(sending to followers), `Proposals` (writes), `Barriers` (read index), `LeadershipTransfer` (leadership
transfer), `SlowLeader` (transfer to a faster disk) and `Changes` (membership changes).

    input ──> guard ──> engine (PySyncObj) ──> journal (buffered) ──> disk ──> synced ──> votes and acks
                                         └──> committed and locally durable ──> apply ──> results
"""

from __future__ import annotations

import math
from collections.abc import Callable, Hashable, Sequence
from random import Random

from raftos.consensus.base import ExtendEntry, Role, Status
from raftos.consensus.configuration import Change, Configuration
from raftos.consensus.raft import guard
from raftos.consensus.raft.barriers import Barriers
from raftos.consensus.raft.core import Frame, Output, RaftCore, ReplicaLog, Timings
from raftos.consensus.raft.elections import Elections
from raftos.consensus.raft.engine import Engine
from raftos.consensus.raft.follower import FollowerRole
from raftos.consensus.raft.membership import Changes
from raftos.consensus.raft.messages import (
    Acknowledged,
    Append,
    BarrierAnswered,
    BarrierAsked,
    Confirm,
    Confirmed,
    ForwardAnswered,
    Forwarded,
    Message,
    Outcome,
    PreVote,
    PreVoteAnswer,
    Removed,
    SnapshotOffered,
    StaleTerm,
    TimeoutNow,
    VoteGranted,
    VoteRequest,
)
from raftos.consensus.raft.proposals import Proposals, entry_payload
from raftos.consensus.raft.replication import COMMIT_NOTICE_DELAY_S, Replication
from raftos.consensus.raft.slow_leader import SlowLeader
from raftos.consensus.raft.transfer import LeadershipTransfer
from raftos.errors import REJOIN_ADVICE

RESPONSES = frozenset((Acknowledged, Confirmed, PreVoteAnswer, StaleTerm, VoteGranted))
"""Response types, which count only if the sender is in the current configuration.

Requests and appends are accepted from any sender, because the sender may belong to a newer configuration that
this member can learn of only through those messages.
"""
SYNCING_DELAY_S = 0.02
"""How long a follower without clients puts off applying while it syncs, so that it acknowledges first."""
MAX_APPLY_BYTES = 2**20
"""The approximate size limit of one apply batch, which keeps a backlog out of memory."""
MAX_APPLY_ENTRIES = 1_000
"""The most entries in one apply batch, because the event loop sends no heartbeat while it applies them."""


class RaftReplica:
    """The deterministic Raft core of one member."""

    def __init__(
        self,
        *,
        member_id: str,
        configuration: Configuration,
        journal: ReplicaLog,
        applied_index: int,
        time_ms: int,
        wall_ms: int,
        now: float,
        random: Random,
        timings: Timings | None = None,
        rules: guard.Rules | None = None,
        extend_entry: ExtendEntry | None = None,
    ) -> None:
        """Create a replica. `configuration` is the initial one, used until the log contains a configuration.

        `applied_index` and `time_ms` (cluster time) come from the state machine; later entries are applied
        again. `wall_ms` is the wall clock, from which cluster time starts if no entry has a timestamp yet.
        `extend_entry` adds requests to each entry that this member appends (`Consensus.on_entry`).
        """
        core = RaftCore(
            member_id=member_id,
            first=configuration,
            journal=journal,
            timings=timings or Timings(),
            random=random,
            rules=rules or guard.Rules(),
        )
        self.core = core
        core.now = now
        self._journal = journal
        self.elections = Elections(core)
        self.following = FollowerRole(core, self.elections)
        self.replication = Replication(core)
        core.engine = Engine(
            member_id,
            journal,
            self.following.send,
            self.replication.send_all,
            now=now,
            heartbeat_s=core.timings.heartbeat_s,
            fallback_s=core.timings.fallback_s,
            applied_index=applied_index,
            append_bytes=core.timings.append_bytes,
        )
        core.engine.configure(now, core.others, core.learners)
        self.proposals = Proposals(core, extend_entry)
        self.barriers = Barriers(core)
        self.handover = LeadershipTransfer(core, self.replication, self.proposals)
        self._slow_leader = SlowLeader(core, self.replication, self.handover)
        self.changes = Changes(core, self.replication)
        self.barriers.applied_index = applied_index
        self._queued_index = applied_index
        """The last committed entry that was output for applying, at the time `_queued_at`."""
        self._queued_at = -math.inf
        self._called_at = -math.inf
        """The time of the last proposal or linearizable read on this member."""
        self._stamp_ms = time_ms
        """The timestamp of the newest applied entry, or 0 if none had one."""
        self._time_ms = time_ms or wall_ms
        """Cluster time as of the monotonic time `_time_at`."""
        self._time_at = now
        self._wall_ms = wall_ms
        """The wall clock as of the monotonic time `_wall_at`."""
        self._wall_at = now
        self._tick_needed = True
        self._handlers: dict[type[Message], Callable[..., None]] = self._message_handlers()

    def _message_handlers(self) -> dict[type[Message], Callable[..., None]]:
        return {
            Append: self.following.append,
            Acknowledged: self._handle_acknowledged,
            PreVote: self.elections.handle_pre_vote,
            PreVoteAnswer: self.elections.handle_pre_vote_response,
            VoteRequest: self.elections.handle_vote_request,
            VoteGranted: self.elections.handle_vote,
            StaleTerm: self._handle_stale_term,
            Confirm: self._handle_confirm,
            Confirmed: self._handle_confirmed,
            BarrierAsked: self.barriers.handle_index_request,
            BarrierAnswered: self._handle_read_index_response,
            Forwarded: self.proposals.handle_forwarded,
            ForwardAnswered: self._handle_forward_response,
            TimeoutNow: self.elections.timeout_now,
            SnapshotOffered: self.following.handle_snapshot_offer,
            Removed: self._handle_removed,
        }

    # Methods that feed events into the Raft node. They only update state and queue output; the caller then
    # runs `step` to act on them.

    def linked(self, now: float, peer: str, generation: int) -> None:
        """Record a new connection to `peer`, identified by `generation`, in place of any earlier one.

        The peer may be unknown, if it was added by a configuration that this member has not received yet.
        """
        self.core.now = now
        if peer != self.core.member_id:
            if peer in self.core.links:
                self._drop_link(peer)
            self.core.link(peer, generation)
            self.replication.linked(peer)
            self.core.engine.linked(peer)
            self.elections.linked(peer)
            self._tick_needed = True

    def unlinked(self, now: float, peer: str, generation: int) -> None:
        """Record that a connection to `peer` has closed, unless a newer one has replaced it."""
        self.core.now = now
        if self.core.links.get(peer) == generation:
            self._drop_link(peer)

    def _drop_link(self, peer: str) -> None:
        """Notify every component that `peer` is disconnected, and start an election soon if it led."""
        core = self.core
        core.unlink(peer)
        core.engine.unlinked(peer)
        self.replication.unlinked(peer)
        self.proposals.lost_link(peer)
        self.barriers.lost_link(peer)
        if core.engine.leader == peer and not core.is_leader:
            self.elections.lost_leader()

    def received(self, now: float, peer: str, generation: int, message: Message) -> bool:
        """Handle a message, and return whether `step` has work to do.

        A redundant acknowledgement needs no step. `generation` is the connection's sequence number. Messages
        from an older connection, and responses from non-members, are dropped.
        """
        self.core.now = now
        handler = self._handlers.get(type(message))
        if handler is None or self.core.links.get(peer) != generation:
            return False
        if peer not in self.core.followers and self._should_drop(peer, message):
            return False
        handler(peer, message)
        return self._tick_needed or not isinstance(message, Acknowledged)

    def _should_drop(self, peer: str, message: Message) -> bool:
        """Whether to drop a non-member's message: any response, and everything from a removed member."""
        return self.core.rules.members_only and (type(message) in RESPONSES or self.core.is_removed(peer))

    def propose(self, now: float, token: Hashable, requests: Sequence[bytes], deadline: float) -> None:
        """Propose `requests` for the log. `take` later returns `token` with their results or an error."""
        self.core.now = now
        self._called_at = now
        self.proposals.propose(token, requests, deadline)

    def read_barrier(self, now: float, token: Hashable, deadline: float, *, applied: bool = True) -> None:
        """Start a linearizable read, which the caller identifies by `token`.

        `take` later returns `token` with the read index, once that index is applied locally (without
        `applied`: once it is confirmed), or with NoQuorum.
        """
        self.core.now = now
        self._called_at = now
        self.barriers.read(token, deadline, applied=applied)

    def transfer(self, now: float, token: Hashable, target: str | None, deadline: float) -> None:
        """Start a leadership transfer; leader only. `take` later returns `token` with the outcome.

        The outcome is the new leader's id or an error. Proposals are paused meanwhile, so the transfer is
        aborted after at most `Timings.fallback_s` and the time of its syncs.
        """
        self.core.now = now
        self.handover.request(token, target, deadline)

    def change(self, now: float, token: Hashable, change: Change, deadline: float) -> None:
        """Start a membership change; leader only. `take` later returns `token` with the outcome.

        The outcome is the log index of the new configuration, or an error.
        """
        self.core.now = now
        self.changes.is_paused = self.handover.is_in_progress
        self.changes.request(token, change, deadline)
        self._tick_needed = True  # Removing a voter shrinks the quorum, which may commit more entries.

    def snapshot_made(self, now: float, index: int, term: int, size_bytes: int) -> None:
        """Record a snapshot on the local disk that can be offered to lagging followers. The newest wins."""
        self.core.now = now
        if self.core.snapshot is None or index > self.core.snapshot[0]:
            self.core.snapshot = (index, term, size_bytes)

    def snapshot_lost(self, now: float) -> None:
        """Stop offering a snapshot to followers, because its file is gone, until a new one is recorded."""
        self.core.now = now
        self.core.snapshot = None

    def wants_snapshot(self, index: int) -> bool:
        """Whether this member is not the leader and a snapshot at `index` is ahead of its commit index."""
        return index > self.core.engine.commit_index and not self.core.is_leader

    def install(self, now: float, index: int, term: int, mark: bytes | None, time_ms: int) -> None:
        """Update the log after the state machine was restored from a snapshot that passed `wants_snapshot`.

        `mark` is the snapshot's encoded Raft configuration. Committed entries still queued for applying are
        dropped, because the snapshot includes them.
        """
        self.core.now = now
        self.following.installed(index, term, mark)
        self.core.output.committed.clear()
        self._queued_index = index
        if time_ms > self._stamp_ms:
            self._adopt_time(time_ms)
        self.barriers.applied(index)

    def receiving(self, now: float, peer: str, generation: int) -> None:
        """Record that a large message from `peer` is still arriving, which shows that the peer is alive."""
        self.core.now = now
        if self.core.links.get(peer) == generation:
            self.following.receiving(peer)

    def synced(self, now: float) -> bool:
        """Send the messages that waited for a journal sync. Returns whether `step` has more work to do."""
        core = self.core
        core.now = now
        core.last_sync_s = core.unsynced_s
        core.unsynced_since = None
        core.release()
        if not core.others:
            self._tick_needed = True
        return self._tick_needed or self.replication.has_waiting or self._is_apply_due()

    def applied(self, now: float, results: Sequence[tuple[int, list[bytes]]], time_ms: int) -> None:
        """Report that entries from `Output.committed` were applied, with each one's encoded results."""
        core = self.core
        core.now = now
        if time_ms > self._stamp_ms:
            self._adopt_time(time_ms)
        for index, values in results:
            self.proposals.applied(index, values)
        if results:
            last_index, _ = results[-1]
            self.barriers.applied(last_index)

    def _adopt_time(self, stamp_ms: int) -> None:
        """Set this member's estimate of the cluster clock from the timestamp of a newly applied entry.

        A leader keeps its own estimate if that is ahead, since its timestamps are already old when applied.
        """
        core = self.core
        is_first_stamp = self._stamp_ms == 0
        self._stamp_ms = stamp_ms
        if is_first_stamp or not core.is_leader or stamp_ms > self.cluster_time_ms(core.now):
            self._time_ms = stamp_ms
            self._time_at = core.now

    def set_wall_clock(self, now: float, wall_ms: int) -> None:
        """Record the wall-clock time, which new log entries carry for display only.

        Call it periodically, because the wall clock may jump.
        """
        self._wall_ms = wall_ms
        self._wall_at = now

    def set_trouble(self, now: float, trouble: str | None) -> None:
        """Record why this member cannot persist entries (such as a full disk), or None once it can again.

        A leader that cannot persist steps down by moving to the next term, so that another member can be
        elected.
        """
        core = self.core
        core.now = now
        core.trouble = trouble
        if trouble is not None and core.is_leader and core.others:
            core.engine.observe_term(now, core.term + 1)

    def tick(self, now: float) -> None:
        """Advance the timers. Call at least ten times per election timeout, or at `idle_until`."""
        core = self.core
        core.now = now
        self._tick_needed = True
        self._slow_leader.tick()
        self.elections.tick()
        self.proposals.expire()
        self.barriers.expire()
        # Give a leadership transfer the leader as of now: the cached `core.leader` may still name this member
        # after it was deposed.
        self.handover.advance(self._reachable_leader())
        self.changes.is_paused = self.handover.is_in_progress
        self.changes.tick()
        self._check_removed()

    # Methods that act on the events received so far, and return the resulting messages and entries.

    @property
    def idle_until(self) -> float:
        """When the next tick is needed, if no call is pending and every entry is applied."""
        core = self.core
        if core.is_leader:
            return core.engine.heartbeat_at()
        return self.elections.leader_contact_at + core.timings.election_s

    def step(self, now: float) -> None:
        """Process the inputs received since the last step: commit, propose, serve reads and replicate."""
        core = self.core
        core.now = now
        core.release()
        may_commit = self.replication.count_waiting()
        if may_commit or self._tick_needed:
            self._tick_needed = False
            core.engine.tick(now)
        core.leader = self._reachable_leader()
        if self.proposals.waiting:
            wall_ms = self._wall_ms + int((now - self._wall_at) * 1000)
            self.proposals.stamp = (self.cluster_time_ms(now), wall_ms) if self._knows_time() else None
        self.proposals.advance()
        self.barriers.advance()
        self.changes.advance()
        self._queue_committed()
        self.replication.flush()
        if core.unsynced_since is None and self._journal.position > self._journal.synced_position:
            core.unsynced_since = now

    def take(self) -> Output:
        """Return and clear the output accumulated since the last call."""
        output = self.core.output
        if output:
            self.core.output = Output()
        return output

    def take_frames(self) -> list[Frame]:
        """Return and clear only the outgoing messages, leaving the rest of the output."""
        output = self.core.output
        frames = output.frames
        output.frames = []
        return frames

    def _queue_committed(self) -> None:
        """Queue the next batch of committed entries, once the previous batch has been applied.

        This keeps the backlog out of memory while the state machine is stalled.
        """
        if self.barriers.applied_index == self._queued_index and self._is_apply_due():
            start = self._queued_index + 1
            stop = min(self.core.commit_index + 1, start + MAX_APPLY_ENTRIES)
            entries = self._journal.entries(start, stop, MAX_APPLY_BYTES)
            self.core.output.committed.extend((index, entry_payload(data)) for data, index, _ in entries)
            _, self._queued_index, _ = entries[-1]
            self._queued_at = self.core.now

    def _is_apply_due(self) -> bool:
        """Return whether to apply committed entries now.

        Under a stream of writes, a follower without clients acknowledges first and applies in larger batches.
        """
        core = self.core
        journal = self._journal
        commit = core.commit_index
        if self._queued_index >= commit:
            return False
        if core.is_leader or commit == journal.last_index:
            return True
        if self.watching or core.now - self._called_at < core.timings.election_s:
            return True
        delay_s = COMMIT_NOTICE_DELAY_S if journal.synced_index == journal.last_index else SYNCING_DELAY_S
        waited_s = core.now - self._queued_at
        is_same_step = waited_s <= 0
        return is_same_step or waited_s >= delay_s

    def _reachable_leader(self) -> str | None:
        """Return the id of this member if it leads, or of a live, connected leader; else None."""
        core = self.core
        if core.is_leader:
            return core.member_id
        leader = core.engine.leader
        return leader if leader in core.links and self.elections.has_live_leader else None

    # Handlers for messages from peers.

    def _handle_acknowledged(self, peer: str, message: Acknowledged) -> None:
        """Handle an AppendEntries response: adopt a higher term, and update the progress."""
        core = self.core
        if message.term > core.term:
            core.engine.observe_term(core.now, message.term)
            self._tick_needed = True
        if self.replication.acknowledged(peer, message):
            self._tick_needed = True

    def _handle_stale_term(self, peer: str, message: StaleTerm) -> None:
        if message.term > self.core.term:
            self.core.engine.observe_term(self.core.now, message.term)

    def _handle_confirm(self, peer: str, message: Confirm) -> None:
        """Handle a leader's check of its leadership, and notify it if its term is stale."""
        if message.term < self.core.term and self.core.rules.read_match_term:
            self.core.send_after_sync(peer, StaleTerm(self.core.term))
        self.barriers.handle_confirm(peer, message)

    def _handle_confirmed(self, peer: str, message: Confirmed) -> None:
        """Count a follower's confirmation for check-quorum and for the pending reads."""
        if self.core.is_leader and message.term == self.core.term:
            self.replication.record_contact(peer)
        self.barriers.handle_confirmed(peer, message)

    def _handle_read_index_response(self, peer: str, message: BarrierAnswered) -> None:
        if message.index == 0:
            self._forget_leader(peer)
        self.barriers.handle_index_response(peer, message)

    def _handle_forward_response(self, peer: str, message: ForwardAnswered) -> None:
        if message.outcome == Outcome.NOT_LEADER:
            self._forget_leader(peer)
        self.proposals.handle_forward_response(peer, message)

    def _handle_removed(self, peer: str, message: Removed) -> None:
        """Handle a peer's notice that this member was removed; the entry itself may never arrive.

        The notice is ignored only if this log has a later, committed configuration and the sender's term is
        not higher. An uncommitted one proves nothing: a deposed leader may have appended it alone, and no
        leader will truncate it. Nor does any configuration count against a higher term: quorum recovery may
        have discarded it when it made another member the sole voter.
        """
        core = self.core
        is_later = core.configuration_index <= message.index or message.term > core.term
        if is_later or not core.is_configuration_committed:
            self._expel(message.index)

    def _check_removed(self) -> None:
        if self.core.is_removed(self.core.member_id):
            self._expel(self.core.configuration_index)

    def _expel(self, index: int) -> None:
        """Mark this member as removed by the entry `index`, so that the driver stops it."""
        self.core.expelled = f"this member was removed from the cluster (log entry {index}); {REJOIN_ADVICE}"

    def _forget_leader(self, peer: str) -> None:
        """Stop treating `peer` as the leader after it denied leading, so that no request goes to it."""
        if self.core.leader == peer:
            self.elections.lost_leader()

    # Read-only methods that report this member's estimate of the cluster clock, its role and its status.

    def cluster_time_ms(self, now: float) -> int:
        """Estimate cluster time: the last timestamp taken from the log plus the monotonic time since."""
        return self._time_ms + int((now - self._time_at) * 1000)

    def _knows_time(self) -> bool:
        """Return whether cluster time is known, so that new entries can be timestamped.

        The wall clock may seed it only after all entries of earlier terms, which may have timestamps, are
        applied.
        """
        if self._stamp_ms > 0:
            return True
        term = self.core.term
        return term > 0 and self._journal.term_at(self.barriers.applied_index) == term

    @property
    def watching(self) -> bool:
        """Whether clients watch for changes on this member, which must then learn of commits promptly."""
        return self.following.watching

    @watching.setter
    def watching(self, watching: bool) -> None:
        self.following.watching = watching

    @property
    def role(self) -> Role:
        if self.core.is_leader:
            return Role.LEADER
        if not self.core.is_voter:
            return Role.LEARNER
        return Role.CANDIDATE if self.core.engine.is_candidate else Role.FOLLOWER

    def status(self) -> Status:
        core = self.core
        journal = self._journal
        return Status(
            member_id=core.member_id,
            role=self.role,
            leader_id=core.leader,
            term=core.term,
            commit_index=max(core.commit_index, core.offered_index, core.announced_index),
            applied_index=self.barriers.applied_index,
            last_index=journal.last_index,
            synced_index=journal.synced_index,
            voters=core.voters,
            learners=core.configuration.learners,
            joining=core.configuration.joining,
            removed=core.configuration.removed,
            first_index=journal.first_index,
            connected=core.connected,
            has_quorum=core.leader is not None,
            trouble=core.trouble,
        )
