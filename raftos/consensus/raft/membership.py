"""Raft membership changes: validation and completion on the leader.

    requested --(valid, appended)--> in flight --(committed)--> done, with the configuration's index
    in flight --(leadership lost)--> outcome unknown; retrying at the new leader is idempotent

Only one change is in flight at a time, and none before the leader has committed an entry of its own term.
Together these ensure that any two quorums overlap (thesis section 4.1 and its erratum). A change is rejected
if the responsive voters would not be a quorum afterwards.

The leader promotes a joining member automatically once it has nearly caught up, so that the new voter does
not delay commits.
"""

from __future__ import annotations

from collections.abc import Hashable
from dataclasses import dataclass

from raftos.consensus.configuration import (
    Change,
    Configuration,
    Promote,
    Remove,
    Standing,
    apply_change,
    encode,
)
from raftos.consensus.raft.core import RaftCore
from raftos.consensus.raft.messages import Removed
from raftos.consensus.raft.replication import Replication
from raftos.errors import Busy, Conflict, NoQuorum, OutcomeUnknown, RaftosError

MAX_LAG_ENTRIES = 200
"""The most that a learner may be behind when it is promoted, so that the new voter does not delay commits."""
MAX_LAG_BYTES = 16 * 2**20
"""The same in bytes, because a few large entries take as long to send as many small ones."""


@dataclass
class _PendingChange:
    token: Hashable
    index: int
    term: int
    deadline: float


class Changes:
    """Validates, appends and tracks configuration changes while this member is the leader."""

    def __init__(self, core: RaftCore, replication: Replication) -> None:
        self._core = core
        self._replication = replication
        self._waiting: list[_PendingChange] = []
        self.is_paused = False
        """True during a leadership transfer, when membership changes are rejected."""

    def request(self, token: Hashable, change: Change, deadline: float) -> None:
        """Start a membership change. Its outcome is output later, paired with the caller's `token`.

        The outcome is the log index of the new configuration, or an error.
        """
        core = self._core
        try:
            index = self._propose(change)
        except RaftosError as error:
            core.finish(token, error)
        else:
            self._waiting.append(_PendingChange(token, index, core.term, deadline))

    def _propose(self, change: Change) -> int:
        """Append the configuration that results from `change`, if it differs, and return its index."""
        core = self._core
        if not core.is_leader:
            raise NoQuorum("this member is not the leader; try again")
        after = apply_change(core.configuration, change)
        if after == core.configuration:
            return core.configuration_index
        self._require_ready()
        self._require_allowed(change, after)
        return self._append(after)

    def _append(self, configuration: Configuration) -> int:
        core = self._core
        return core.engine.append_as_leader(core.now, encode(configuration), core.adopt_configuration)

    def _require_ready(self) -> None:
        """Raise Busy unless this leader may start a membership change now."""
        core = self._core
        if self.is_paused:
            raise Busy("leadership is being transferred; try again in a moment")
        if core.rules.one_change_at_a_time and not core.is_configuration_committed:
            raise Busy("another membership change is in progress; retry when it has finished")
        if not self._has_committed_in_term:
            raise Busy("this leader has just been elected; try again in a moment")

    @property
    def _has_committed_in_term(self) -> bool:
        return self._core.journal.term_at(self._core.commit_index) == self._core.term

    def _require_allowed(self, change: Change, after: Configuration) -> None:
        """Raise Conflict if a change removes the leader, promotes too early, or loses the quorum."""
        if isinstance(change, Remove) and change.id == self._core.member_id:
            raise Conflict(
                "the leader cannot be removed; transfer leadership first: `raftos leader transfer`"
            )
        if isinstance(change, Promote):
            self._require_caught_up(change.id)
        self._require_majority(after)

    def _require_caught_up(self, peer: str) -> None:
        """Raise Conflict unless a learner responds, and its log is close to the leader's."""
        journal = self._core.journal
        matched = self._replication.matched(peer)
        if not self._is_responsive(peer):
            raise Conflict(f"{peer} is not responding, so it is not promoted; see `raftos status`")
        if matched < journal.first_index - 1:
            raise Conflict(f"{peer} has not caught up yet, it needs a snapshot first; try again later")
        lag = journal.last_index - matched
        size_bytes = journal.bytes_since(matched)
        if lag > MAX_LAG_ENTRIES or size_bytes > MAX_LAG_BYTES:
            raise Conflict(
                f"{peer} has not caught up yet, it is missing {lag} entries, {size_bytes} bytes; try again "
                "later"
            )

    def _require_majority(self, after: Configuration) -> None:
        """Raise Conflict unless a quorum of the voters in the new configuration `after` is responsive.

        A change that affects only learners always passes.
        """
        if after.voters == self._core.voters:
            return
        responsive = [voter for voter in after.voters if self._is_responsive(voter)]
        needed = len(after.voters) // 2 + 1
        if len(responsive) < needed:
            raise Conflict(
                f"the cluster would lose its quorum: {needed} of the resulting {len(after.voters)} voters "
                f"are needed and {len(responsive)} respond; bring members back first, or see the disaster "
                "recovery guide"
            )

    def _is_responsive(self, peer: str) -> bool:
        core = self._core
        return peer == core.member_id or (peer in core.links and self._replication.is_responsive(peer))

    # Completing, expiring and automatically starting membership changes.

    def advance(self) -> None:
        """Report committed membership changes as done; fail pending ones if leadership was lost.

        The error is OutcomeUnknown, because the next leader may still commit them.
        """
        if not self._waiting:
            return
        core = self._core
        waiting = self._waiting
        self._waiting = []
        for each in waiting:
            if not core.is_leader or core.term != each.term:
                core.finish(each.token, _outcome_unknown())
            elif each.index <= core.commit_index:
                core.finish(each.token, each.index)
            else:
                self._waiting.append(each)

    def tick(self) -> None:
        """Expire overdue changes, promote a joining member that has caught up, and notify removed peers."""
        core = self._core
        for late in [each for each in self._waiting if each.deadline <= core.now]:
            self._waiting.remove(late)
            core.finish(late.token, _outcome_unknown())
        if core.is_leader:
            self._promote_one()
        for peer in core.connected:
            self.notify_if_removed(peer)

    def notify_if_removed(self, peer: str) -> None:
        """Notify `peer` if its removal is committed. Otherwise it would keep campaigning in vain."""
        if self._core.is_removed(peer):
            self._core.send(peer, Removed(self._core.configuration_index, self._core.term))

    def _promote_one(self) -> None:
        """Propose the promotion of the first joining member that has caught up."""
        for peer in self._core.configuration.peers:
            if peer.standing == Standing.JOINING:
                try:
                    self._propose(Promote(peer.id))
                except RaftosError:
                    continue  # This learner cannot be promoted yet; the next tick retries.
                return


def _outcome_unknown() -> OutcomeUnknown:
    return OutcomeUnknown("the membership change may or may not be applied; it is safe to retry")
