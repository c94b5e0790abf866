"""Replication progress and flow control for each follower.

PySyncObj sends a follower all missing entries in one go, and again after every rejection. A follower that is
far behind would be sent the whole log in one step. If its log conflicts, the rejections of the appends in
flight overwrite each other's hints, and it never catches up. So each follower is in one of two states, as in
etcd's `tracker.Progress`:

    probing      one append in flight; the response shows where the logs match
    replicating  up to twice `append_bytes` in flight

    probing --(the append in flight succeeds)--> replicating
    either  --(rejection, new link, new term)--> probing
"""

from __future__ import annotations

import math
from collections import deque
from dataclasses import dataclass, field

from raftos.consensus.raft.guard import FIRST_INDEX
from raftos.consensus.raft.messages import Acknowledged, Append

LATENCY_HALF_LIFE_S = 3.0
"""How quickly a follower's peak latency decays, so that one quick sync does not make its disk look fast."""


@dataclass
class FollowerProgress:
    """The progress of one follower in one term."""

    window_bytes: int
    matched: int = FIRST_INDEX
    """The highest index known to be durable on the follower in this term (Raft's matchIndex)."""
    sent_commit: int = 0
    """The commit index last sent to the follower. Reset to 0 when that message may have been lost."""
    sent_at: float = 0.0
    responded_at: float = -math.inf
    """The time of the follower's last acknowledgement in this term."""
    contact_at: float = -math.inf
    """The time of its last response of any kind, which shows that it is alive but not that it can write."""
    offered_at: float = -math.inf
    """The time at which the follower was last offered a snapshot."""
    _probing: bool = True
    _in_flight: deque[tuple[int, int, float]] = field(default_factory=deque)
    """(last index, size in bytes, time sent) of each unacknowledged append."""
    _in_flight_bytes: int = 0
    _peak_latency_s: float = 0.0
    _measured_at: float = -math.inf

    def latency_s(self, now: float) -> float:
        """The longest recent wait for an acknowledgement, including the current one. Older waits decay."""
        if not self._in_flight:
            return self._peak_latency_s
        _, _, oldest_sent_at = self._in_flight[0]
        return max(self._peak_latency_s, now - oldest_sent_at)

    @property
    def full(self) -> bool:
        """Whether the in-flight limit is reached, so no entries may be sent until the follower responds."""
        return bool(self._in_flight) and (self._probing or self._in_flight_bytes >= self.window_bytes)

    def probe(self) -> None:
        """Go back to sending one append at a time, to find where the follower's log matches the leader's.

        Messages in flight to the follower are treated as lost.
        """
        self._probing = True
        self._in_flight_bytes = 0
        self.sent_commit = 0
        self._in_flight.clear()

    def sent(self, now: float, append: Append, size_bytes: int) -> None:
        """Record that `append`, with `size_bytes` of commands, was sent to the follower."""
        if append.entries or self._probing:
            self._in_flight.append((append.prev_index + len(append.entries), size_bytes, now))
            self._in_flight_bytes += size_bytes
        self.sent_commit = append.commit_index
        self.sent_at = now

    def acknowledged(self, message: Acknowledged) -> None:
        """Update the progress from a response of the current term. A rejection restarts probing."""
        if not message.success:
            self.probe()
            return
        index = message.next_index - 1
        self.matched = max(self.matched, index)
        while self._in_flight and self._in_flight[0][0] <= index:
            _, size_bytes, sent_at = self._in_flight.popleft()
            self._record_latency(sent_at, max(sent_at, self.responded_at))
            self._in_flight_bytes -= size_bytes
            self._probing = False

    def _record_latency(self, sent_at: float, now: float) -> None:
        """Update the decaying peak latency with that of one acknowledged append."""
        decay = 0.5 ** ((now - self._measured_at) / LATENCY_HALF_LIFE_S)
        self._peak_latency_s = max(now - sent_at, decay * self._peak_latency_s)
        self._measured_at = now


class ProgressTracker:
    """The leader's record of every follower's progress in the current term."""

    def __init__(self, append_bytes: int) -> None:
        self._window_bytes = 2 * append_bytes
        self._term = 0
        self._followers: dict[str, FollowerProgress] = {}

    def follower(self, term: int, peer: str) -> FollowerProgress:
        """Return the progress of `peer`. All progress is reset when the term changes."""
        if term != self._term:
            self._term = term
            self._followers = {}
        follower = self._followers.get(peer)
        if follower is None:
            follower = FollowerProgress(self._window_bytes)
            self._followers[peer] = follower
        return follower

    def linked(self, peer: str) -> None:
        """Restart probing after `peer` reconnected, since appends on the old link may be lost."""
        follower = self._followers.get(peer)
        if follower is not None:
            follower.probe()
