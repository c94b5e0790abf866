"""The follower role: accepts appends and snapshots from the leader and acknowledges them.

An append passes the safety checks in `guard.py` and then goes to PySyncObj, which responds through
`FollowerRole.send`. The response acknowledges only what the append proved to match, carries this member's
term, and is sent after the journal is synced.

Entries that the leader has compacted arrive as a snapshot: `handle_snapshot_offer` queues the offer, the
snapshot manager downloads and restores the file in the background, and `installed` then resets the log and
acknowledges.
"""

from __future__ import annotations

from raftos.common.pipeline import MAX_DEPTH
from raftos.consensus.raft import guard
from raftos.consensus.raft.core import Offer, RaftCore
from raftos.consensus.raft.elections import Elections
from raftos.consensus.raft.messages import (
    Acknowledged,
    Append,
    Confirmed,
    Message,
    SnapshotOffered,
    StaleTerm,
)


class FollowerRole:
    """Handles the appends and snapshot offers that a member receives. Idle on the leader."""

    def __init__(self, core: RaftCore, elections: Elections) -> None:
        self._core = core
        self._elections = elections
        self._acknowledge_to: int | None = None
        """The highest index to acknowledge. `append` sets it for `send`, which PySyncObj calls back."""
        self._last_acknowledged: tuple[str, int | None, Acknowledged] | None = None
        """The last acknowledgement that was sent: (peer, link generation, message)."""
        self._acknowledged_at = core.now
        self._confirmed_at = core.now
        self.watching = False
        """Whether clients watch for changes on this member. Acknowledgements report this to the leader."""

    def send(self, peer: str, message: Message) -> None:
        """Send a vote request, vote or acknowledgement from PySyncObj, once the journal is durable."""
        if isinstance(message, Acknowledged):
            message = self._acknowledgement(message)
            if self._is_duplicate(peer, message):
                return
        self._core.send_after_sync(peer, message)

    def _acknowledgement(self, message: Acknowledged) -> Acknowledged:
        """Complete PySyncObj's AppendEntries response with the term and the right next index."""
        next_index = message.next_index
        if message.success and self._acknowledge_to is not None:
            next_index = self._acknowledge_to + 1
        elif not message.success:
            next_index = self._start_of_conflict(next_index)
        return Acknowledged(self._core.term, next_index, message.success, message.reset, self.watching)

    def _start_of_conflict(self, index: int) -> int:
        """Return the index from which the leader should resend, after this log rejected its entry `index`.

        A deposed leader may have a whole pipeline of conflicting entries, and PySyncObj would spend a round
        trip on each. This skips the uncommitted entries of the conflicting term (Raft section 5.3), but no
        more than a pipeline holds, because earlier ones probably match.
        """
        log = self._core.journal
        term = log.term_at(index)
        lowest = max(self._core.engine.commit_index + 1, index - MAX_DEPTH)
        while term is not None and index > lowest and log.term_at(index - 1) == term:
            index -= 1
        return index

    def _is_duplicate(self, peer: str, message: Acknowledged) -> bool:
        """Return whether an identical acknowledgement went out on this link within half a heartbeat interval.

        The leader broadcasts each new commit index, and acknowledging that would double the messages of a
        quiet cluster. Heartbeats are further apart, so they are acknowledged, except while the disk is
        stalled: duplicates would then pile up behind the sync.
        """
        core = self._core
        outgoing = (peer, core.links.get(peer), message)
        is_recent = core.now - self._acknowledged_at < core.timings.heartbeat_s / 2
        if outgoing == self._last_acknowledged and (is_recent or core.slow_disk):
            return True
        self._last_acknowledged = outgoing
        self._acknowledged_at = core.now
        return False

    def append(self, peer: str, message: Append) -> None:
        """Handle AppendEntries: reject a stale term, or append the entries and reset the election timer."""
        core = self._core
        if not guard.well_formed(message):
            return
        if message.term < core.term:
            core.send_after_sync(peer, StaleTerm(core.term))
            return
        core.announced_index = max(core.announced_index, message.commit_index)
        admitted = guard.admit_append(core.journal, core.engine.commit_index, message, core.rules)
        self._acknowledge_to = admitted.acknowledge_to
        core.engine.append(core.now, peer, admitted.append)
        self._acknowledge_to = None
        core.adopt_configuration()
        self._record_heartbeat(peer)

    def _record_heartbeat(self, leader: str) -> None:
        """Reset the election timer, and show that this member is alive if a sync delays its response."""
        core = self._core
        self._elections.record_leader_contact()
        if min(core.unsynced_s, core.now - self._confirmed_at) >= core.timings.heartbeat_s / 2:
            self._confirmed_at = core.now
            core.send(leader, Confirmed(core.term, 0))

    def receiving(self, peer: str) -> None:
        """Treat a partly received large message from the leader as a heartbeat."""
        core = self._core
        if peer == core.engine.leader and not core.is_leader:
            self._record_heartbeat(peer)
            self._repeat_acknowledgement(peer)

    def _repeat_acknowledgement(self, peer: str) -> None:
        """Resend the last acknowledgement, so that the leader knows that this follower is alive.

        Only a success is resent. A repeated rejection would make the leader probe for the match index again.
        """
        core = self._core
        last = self._last_acknowledged
        if last is None or core.now - self._acknowledged_at < core.timings.heartbeat_s:
            return
        receiver, generation, message = last
        is_same_link = receiver == peer and generation == core.links.get(peer)
        if is_same_link and message.success and message.term == core.term:
            self._acknowledged_at = core.now
            core.send_after_sync(peer, message)

    # Handling snapshots offered by the leader.

    def handle_snapshot_offer(self, peer: str, offer: SnapshotOffered) -> None:
        """Queue the download of an offered snapshot, or acknowledge it if its index is already committed."""
        core = self._core
        if offer.term < core.term:
            core.send_after_sync(peer, StaleTerm(core.term))
            return
        if offer.term > core.term or core.is_leader:
            # Ignore a snapshot offer from a leader that this member does not follow yet. That leader's next
            # heartbeat updates the term, and it then repeats the offer.
            return
        if offer.index <= core.engine.commit_index:
            self._acknowledge(peer, offer.index)
        else:
            core.offered_index = max(core.offered_index, offer.index)
            generation = core.links[peer]
            core.output.offers.append(
                Offer(peer, generation, offer.index, offer.index_term, offer.size_bytes)
            )

    def _acknowledge(self, peer: str, index: int) -> None:
        """Report to the leader, after the next sync, that this log matches up to a snapshot's `index`."""
        message = Acknowledged(self._core.term, index + 1, success=True, reset=True, watching=self.watching)
        self._core.send_after_sync(peer, message)

    def installed(self, index: int, term: int, mark: bytes | None) -> None:
        """Reset the log to a restored snapshot, and acknowledge its index to the leader.

        `mark` is the snapshot's encoded Raft configuration. Later entries are retained if the log has the
        snapshot's last entry with the same term.
        """
        core = self._core
        core.journal.install(index, term, mark)
        core.engine.installed(index)
        core.adopt_configuration()
        leader = core.engine.leader
        if leader is not None and leader in core.links and not core.is_leader:
            self._acknowledge(leader, index)
