"""The leader's side of replication: sends entries, heartbeats, the commit index and snapshot offers.

PySyncObj triggers sending (after a proposal, or when a heartbeat is due) and stores each follower's
nextIndex. This module decides what to send, subject to flow control (`progress.py`). A follower whose window
is full gets only heartbeats, at its match index, until it responds.

Announcing a commit costs one message per follower, and with sequential writes the next entry would carry the
commit index anyway. So the announcement waits up to `COMMIT_NOTICE_DELAY_S` to be piggybacked, unless the
follower has watchers (`Acknowledged.watching`).
"""

from __future__ import annotations

import math
from collections.abc import Sequence

from raftos.consensus.raft import guard
from raftos.consensus.raft.core import RaftCore
from raftos.consensus.raft.engine import MAX_APPEND_ENTRIES
from raftos.consensus.raft.guard import FIRST_INDEX
from raftos.consensus.raft.messages import Acknowledged, Append, Entry, SnapshotOffered
from raftos.consensus.raft.progress import FollowerProgress, ProgressTracker

COMMIT_NOTICE_DELAY_S = 0.005
"""How long a new commit index may wait to be piggybacked on another message to the same follower."""


class Replication:
    """The leader's side of appends and acknowledgements. Idle on a follower."""

    def __init__(self, core: RaftCore) -> None:
        self._core = core
        self._log = core.journal
        self._progress = ProgressTracker(core.timings.append_bytes)
        self._awaiting_sync: dict[str, None] = {}
        """An ordered set of the followers that acknowledged entries which the leader has not synced yet."""
        self._behind: dict[str, None] = {}
        """An ordered set of the followers that have responded and have more entries to receive."""
        self._watching: set[str] = set()
        self._latest_commit = 0
        self._latest_commit_at = core.now
        """When the leader first saw the commit index `_latest_commit`."""
        self._announced_commit = 0
        """The latest commit index that the leader has sent to every connected follower."""

    def is_responsive(self, peer: str) -> bool:
        """Return whether `peer` has responded to this leader within the check-quorum timeout."""
        return self._core.now - self._follower(peer).responded_at < self._core.timings.fallback_s

    def matched(self, peer: str) -> int:
        """Return the last index that `peer` acknowledged in this term."""
        return self._follower(peer).matched

    def latency_s(self, peer: str) -> float:
        """How long `peer` takes to make entries durable; infinite if it is offline or behind this disk."""
        follower = self._follower(peer)
        is_current = peer in self._core.links and follower.matched >= self._log.synced_index
        return follower.latency_s(self._core.now) if is_current else math.inf

    def record_contact(self, peer: str) -> None:
        """Count a response other than an acknowledgement for check-quorum."""
        self._follower(peer).contact_at = self._core.now
        self._core.engine.record_contact(peer, self._core.now)

    def linked(self, peer: str) -> None:
        """Drop the appends in flight to a reconnected follower. The next heartbeat finds its match index."""
        self._progress.linked(peer)

    def unlinked(self, peer: str) -> None:
        self._awaiting_sync.pop(peer, None)
        self._behind.pop(peer, None)
        self._watching.discard(peer)

    def _follower(self, peer: str) -> FollowerProgress:
        return self._progress.follower(self._core.term, peer)

    # Sending appends, heartbeats and snapshot offers to followers.

    def send_all(self) -> None:
        """Send each follower its missing entries or a heartbeat. Equal appends are built only once."""
        appends: dict[int, tuple[Append, int]] = {}
        for peer in self._linked_followers():
            self._send(peer, appends)

    def _linked_followers(self) -> list[str]:
        followers = self._core.followers
        return [peer for peer in self._core.links if peer in followers]

    def _send(self, peer: str, appends: dict[int, tuple[Append, int]]) -> None:
        """Send a follower its next entries, a heartbeat or a snapshot offer.

        `appends` caches the appends already built, by their first index.
        """
        core = self._core
        engine = core.engine
        if self._log.synced_term != core.term and core.rules.durable_first:
            # Send nothing until this term is durable. A sole voter wins its election without a sync, so after
            # a crash it could otherwise lead the same term twice.
            return
        follower = self._follower(peer)
        if follower.full:
            self._send_heartbeat(peer, follower)
            return
        start = engine.next_index(peer)
        if start < self._log.first_index:
            self._offer_snapshot(peer, follower)
            return
        if start not in appends:
            appends[start] = self._append(start)
        append, size_bytes = appends[start]
        follower.sent(core.now, append, size_bytes)
        if append.entries:
            _, last_index, _ = append.entries[-1]
            engine.sent(peer, last_index)
        core.send(peer, append)

    def _append(self, start: int) -> tuple[Append, int]:
        """Build an append of the entries from `start`, and return it with the size of its commands in bytes.

        The commit index is capped at the leader's durable index: on a sole voter, PySyncObj commits before
        the sync.
        """
        core = self._core
        log = self._log
        entries: Sequence[Entry] = ()
        if start <= log.last_index:
            entries = log.entries(start, start + MAX_APPEND_ENTRIES, core.timings.append_bytes)
        prev_term = log.term_at(start - 1)
        assert prev_term is not None, f"the log does not reach back to entry {start - 1}"
        append = Append(core.term, core.commit_index, start - 1, prev_term, list(entries))
        return append, sum([len(command) for command, _, _ in entries])

    def _send_heartbeat(self, peer: str, follower: FollowerProgress) -> None:
        """Send a heartbeat, if one is due, at the follower's match index, where it cannot be rejected."""
        core = self._core
        if core.now - follower.sent_at >= core.timings.heartbeat_s:
            follower.sent_at = core.now
            index = follower.matched
            term = self._log.term_at(index)
            if term is None:
                # The entry at the follower's match index is compacted, so base the heartbeat on entry 1,
                # which has term 0 in every log.
                index = FIRST_INDEX
                term = 0
            core.send(peer, Append(core.term, min(core.commit_index, index), index, term, []))

    def _offer_snapshot(self, peer: str, follower: FollowerProgress) -> None:
        """Offer a snapshot to a follower whose next entry is compacted. The follower then downloads it."""
        core = self._core
        snapshot = core.snapshot
        self._send_heartbeat(peer, follower)
        if snapshot is None or snapshot[0] < self._log.first_index - 1:
            return  # No snapshot covers the compacted entries yet; the snapshot manager is creating one.
        if core.now - follower.offered_at >= core.timings.election_s:
            follower.offered_at = core.now
            core.send(peer, SnapshotOffered(core.term, *snapshot))

    # Handling the followers' responses to appends.

    def acknowledged(self, peer: str, message: Acknowledged) -> bool:
        """Process a follower's response. Returns whether entries may now be committed or need to be sent."""
        self._note_watching(peer, watching=message.watching)
        if not self._is_valid(message):
            return False
        follower = self._follower(peer)
        follower.responded_at = self._core.now
        follower.contact_at = self._core.now
        was_full = follower.full
        follower.acknowledged(message)
        may_send = was_full or not message.success
        if may_send:
            self._announced_commit = 0
        may_commit = self._count(peer, message)
        if self._core.engine.next_index(peer) <= self._log.last_index and not follower.full:
            self._behind[peer] = None
            may_send = True
        return may_commit or may_send

    def _note_watching(self, peer: str, *, watching: bool) -> None:
        if watching:
            self._watching.add(peer)
        else:
            self._watching.discard(peer)

    def _is_valid(self, message: Acknowledged) -> bool:
        """Return whether this member leads, and the response is for its term and within its log."""
        core = self._core
        return core.is_leader and guard.acknowledgement_counts(
            core.term, self._log.last_index, message, core.rules
        )

    def _count(self, peer: str, message: Acknowledged) -> bool:
        """Count a follower's acknowledgement towards the commit quorum, up to the leader's durable index.

        Entries that the leader has not synced yet are counted after its sync. Returns whether the counted
        index is above the commit index, so that more entries may commit.
        """
        core = self._core
        durable, was_capped = guard.durable_part(message, self._log.synced_index, core.rules)
        if was_capped:
            self._awaiting_sync[peer] = None
        core.engine.acknowledged(core.now, peer, durable, core.rules)
        return durable.next_index - 1 > core.engine.commit_index

    @property
    def has_waiting(self) -> bool:
        """Whether any acknowledgements are deferred until the leader's journal is synced."""
        return bool(self._awaiting_sync)

    def count_waiting(self) -> bool:
        """Count the acknowledgements that waited for the leader's sync. Returns whether more may commit.

        Each follower's match index is used, since its latest response may be a heartbeat's with a lower
        index.
        """
        if not self._awaiting_sync:
            return False
        waiting = self._awaiting_sync
        self._awaiting_sync = {}
        if not self._core.is_leader:
            return False
        term = self._core.term
        may_commit = False
        for peer in waiting:
            if peer not in self._core.followers:
                continue
            message = Acknowledged(term, self.matched(peer) + 1, success=True, reset=False)
            if self._count(peer, message):
                may_commit = True
        for peer in waiting:  # PySyncObj took these for new responses.
            self._core.engine.record_contact(peer, self._follower(peer).contact_at)
        return may_commit

    # Methods that send entries and commit notices to followers, once per batch of handled events.

    def flush(self) -> None:
        """Send further entries to the followers that responded, and announce a new commit index."""
        if self._behind:
            behind = self._behind
            self._behind = {}
            if self._core.is_leader:
                for peer in behind:
                    if peer in self._core.followers:
                        self._send(peer, {})
        if self.has_unannounced_commit:
            self._announce_commit()

    @property
    def has_unannounced_commit(self) -> bool:
        """Whether the leader has a commit index that it has not yet sent to all followers."""
        return self._core.is_leader and self._core.commit_index != self._announced_commit

    def _announce_commit(self) -> None:
        """Send the commit index to the followers that need it now; the others wait for an append."""
        core = self._core
        commit = core.commit_index
        if commit != self._latest_commit:
            self._latest_commit = commit
            self._latest_commit_at = core.now
        is_late = core.now - self._latest_commit_at >= COMMIT_NOTICE_DELAY_S
        if not (is_late or self._watching or core.output.frames):
            return
        addressed = {peer for peer, _, _ in core.output.frames}
        all_notified = True
        for peer in self._linked_followers():
            follower = self._follower(peer)
            if follower.sent_commit >= commit or follower.full:
                continue
            if is_late or peer in self._watching or peer in addressed:
                self._send(peer, {})
            else:
                all_notified = False
        if all_notified:
            self._announced_commit = commit
