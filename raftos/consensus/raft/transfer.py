"""Raft leadership transfer (thesis section 3.10), without losing or rejecting writes.

    idle --(request)--> catching up --(the target has the whole log)--> TimeoutNow sent --(new leader)--> idle
    catching up | TimeoutNow sent --(deadline)--> idle, the leader is unchanged

Proposals are paused during the transfer, so that the target can catch up. `TimeoutNow` makes the target
campaign immediately. Its pre-vote is marked as a transfer, so that voters grant it although they have a live
leader.
"""

from __future__ import annotations

from collections.abc import Hashable
from dataclasses import dataclass

from raftos.consensus.raft.core import RaftCore
from raftos.consensus.raft.messages import TimeoutNow
from raftos.consensus.raft.proposals import Proposals
from raftos.consensus.raft.replication import Replication
from raftos.errors import Busy, Conflict, InvalidInput, NoQuorum, OutcomeUnknown, RaftosError

TRANSFER_SYNCS = 4
"""The target needs up to two syncs to catch up, and an election needs two."""


@dataclass
class _Transfer:
    token: Hashable
    target: str
    deadline: float
    timeout_now_sent: bool = False


class LeadershipTransfer:
    """Runs leadership transfers on the leader, one at a time."""

    def __init__(self, core: RaftCore, replication: Replication, proposals: Proposals) -> None:
        self._core = core
        self._replication = replication
        self._proposals = proposals
        self._current: _Transfer | None = None

    @property
    def is_in_progress(self) -> bool:
        return self._current is not None

    def request(self, token: Hashable, target: str | None, deadline: float) -> None:
        """Start a leadership transfer. Its outcome is output later, paired with the caller's `token`.

        The outcome is the new leader's id, or an error. A transfer that starts without a token has none.
        """
        core = self._core
        if target == core.member_id and core.is_leader:
            core.finish(token, target)  # The target is already the leader.
            return
        error = self._validate(target)
        if error is not None:
            core.finish(token, error)
            return
        until = min(deadline, core.now + core.timings.fallback_s + TRANSFER_SYNCS * core.last_sync_s)
        self._current = _Transfer(token, target or self._best_target(), until)
        self._proposals.paused = True

    def _validate(self, target: str | None) -> RaftosError | None:
        """Return the error that prevents a transfer to `target`, or None."""
        core = self._core
        if not core.is_leader:
            return NoQuorum("this member is not the leader; try again")
        if self._current is not None:
            return Busy("another transfer is in progress; wait for it to finish")
        if target is None and not any(voter in core.links for voter in core.others):
            return Conflict("no other voter is connected, so leadership cannot be transferred")
        if target is not None and target not in core.others:
            return InvalidInput(f"member {target!r} is not a voter of this cluster")
        if target is not None and target not in core.links:
            return Conflict(f"{target} is not connected; the leader is unchanged")
        return None

    def _best_target(self) -> str:
        """Return the connected voter with the highest matchIndex."""
        linked = [voter for voter in self._core.others if voter in self._core.links]
        return max(linked, key=lambda voter: (self._replication.matched(voter), voter))

    def advance(self, leader: str | None) -> None:
        """Send `TimeoutNow` once the target has caught up, or end the leadership transfer.

        The transfer ends at its deadline, or when this member has stepped down and `leader`, the currently
        known leader, is set.
        """
        transfer = self._current
        core = self._core
        if transfer is None:
            return
        if not core.is_leader and leader is not None:
            self._end(transfer, leader)
        elif core.now >= transfer.deadline:
            self._end(transfer, self._timeout_error(transfer.target))
        elif core.is_leader and not transfer.timeout_now_sent and self._is_caught_up(transfer.target):
            core.send(transfer.target, TimeoutNow(core.term))
            transfer.timeout_now_sent = True

    def _is_caught_up(self, target: str) -> bool:
        return self._replication.matched(target) == self._core.journal.last_index

    def _timeout_error(self, target: str) -> RaftosError:
        if self._core.is_leader:
            return Busy(f"{target} did not take over in time; the leader is unchanged")
        return OutcomeUnknown("no leader is known yet after the transfer; see `raftos leader show`")

    def _end(self, transfer: _Transfer, value: object) -> None:
        """End the transfer, resume proposals, and output `value` to the caller."""
        self._current = None
        self._proposals.paused = False
        if transfer.token is not None:
            self._core.finish(transfer.token, value)
