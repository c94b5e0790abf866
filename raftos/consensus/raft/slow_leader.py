"""Transfers leadership away from a leader whose disk is clearly slower than those of a quorum.

Every commit waits for the leader's sync, so a transfer helps only if the other voters form a faster quorum.
The leader compares its own syncs with the time that they take to acknowledge entries. While it looks slower,
it appends no-ops unless clients write, because the other disks may have stalled just after its own.
"""

from __future__ import annotations

import math

from raftos.common.limits import SLOW_SYNC_S
from raftos.consensus.raft.core import RaftCore
from raftos.consensus.raft.guard import NO_OP
from raftos.consensus.raft.replication import Replication
from raftos.consensus.raft.transfer import LeadershipTransfer

SLOWER_FACTOR = 4
"""On equal disks, one write can take three syncs: a deleted segment's, its own and a new segment's."""
STILL_SLOWER_FACTOR = 2
"""Enough once a leader looks slow, so that the jitter of busy followers does not restart the comparison."""
SLOW_FOR_S = 3.0
"""How long a leader must look slower before it transfers, so that a brief stall causes no election."""
COOLDOWN_S = 60.0
"""The time between a member's attempts to transfer, unless its disk hangs."""


class SlowLeader:
    def __init__(self, core: RaftCore, replication: Replication, transfer: LeadershipTransfer) -> None:
        self._core = core
        self._replication = replication
        self._transfer = transfer
        self._slower_since = math.inf
        self._probed_at = -math.inf
        self._probed_index = 0
        self._tried_at: dict[str, float] = {}

    def tick(self) -> None:
        """Compare the leader's disk with the voters', and transfer leadership if it stays slower."""
        core = self._core
        is_hung = core.unsynced_s > core.timings.fallback_s
        is_cooling_down = any(core.now - at < COOLDOWN_S for at in self._tried_at.values())
        factor = SLOWER_FACTOR if is_hung or self._slower_since == math.inf else STILL_SLOWER_FACTOR
        faster = self._faster_voters(factor) if is_hung or not is_cooling_down else []
        if len(faster) < core.majority:
            self._slower_since = math.inf
            return
        self._slower_since = min(self._slower_since, core.now)
        required_s = core.timings.election_s if is_hung else SLOW_FOR_S
        if core.now - self._slower_since < required_s:
            self._probe()
            return
        # A voter that cannot lead ignores the request, so the voters take turns.
        target = min(faster, key=lambda voter: self._tried_at.get(voter, -math.inf))
        self._tried_at[target] = core.now
        self._transfer.request(None, target, core.now + core.timings.fallback_s)

    def _faster_voters(self, factor: int) -> list[str]:
        """Return the voters that are clearly faster than this leader, the fastest first."""
        core = self._core
        latency_s = self._replication.latency_s
        own_s = max(core.last_sync_s, core.unsynced_s)
        if own_s < SLOW_SYNC_S or not core.is_leader or self._transfer.is_in_progress:
            return []
        faster = [voter for voter in core.others if factor * latency_s(voter) < own_s]
        return sorted(faster, key=latency_s)

    def _probe(self) -> None:
        """Append a no-op if the log is idle, to measure the disks again."""
        core = self._core
        if core.now - self._probed_at >= core.timings.heartbeat_s:
            if core.journal.last_index == self._probed_index:
                core.engine.append_as_leader(core.now, bytes((NO_OP,)), lambda: None)
            self._probed_at = core.now
            self._probed_index = core.journal.last_index
