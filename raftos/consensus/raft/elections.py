"""The election timer, pre-vote (thesis section 9.6) and vote counting.

PySyncObj would campaign whenever its timer fires. Here the timer starts a pre-vote instead, and the engine
raises the term only if a quorum would vote for this member in the next term.

    follower      --(no heartbeat for 1..2 election_s, or the leader's link closed)--> pre-candidate
    pre-candidate --(a quorum grants the pre-vote)--> candidate: term + 1; real votes wait for the disk
    pre-candidate --(a heartbeat, except in a transfer; or granting a higher id's pre-vote)--> follower

Only voters start a pre-vote, and only their responses count. Learners respond too, because a learner may have
been promoted by an entry that it has not received yet.

A member grants a pre-vote if it has no live leader (or the request is marked as a transfer), the sender's log
is at least as up to date as its own, and the requested term is higher than its own. To avoid a split vote
between simultaneous pre-candidates, the one with the lower id withdraws.

While a member syncs its vote, it neither starts nor grants a pre-vote, and it then allows for equally slow
voters. So no pre-vote interrupts an election that only waits for disks.
"""

from __future__ import annotations

import math

from raftos.consensus.raft.core import RaftCore
from raftos.consensus.raft.messages import PreVote, PreVoteAnswer, TimeoutNow, VoteGranted, VoteRequest

_LOST_LEADER_S = 0.02
"""The maximum random delay between losing the link to the leader and the first pre-vote."""
_RETRIES_S = (0.03, 0.06, 0.12, 0.25)
"""Backoff between the first pre-votes after losing the leader. Later ones use the election timeout."""
VOTE_SYNCS = 3
"""After syncing its vote, a member allows the other voters this multiple of that time to sync theirs."""
MAX_VOTE_WAIT_S = 10.0
"""The limit of that wait, so that one very slow sync does not postpone the next election as well."""
_FIRST_WAIT_SHARE = 0.2
"""The least wait after a start, in election timeouts, in which a running leader can make contact."""
_GRANTED_WAIT_SHARE = 0.2
"""The least wait after granting a pre-vote, in election timeouts, in which that peer can campaign."""


class Elections:
    """The election timer, the pre-vote and the votes of one member."""

    def __init__(self, core: RaftCore) -> None:
        self._core = core
        self._pre_vote_term = 0
        self._pre_vote_id = 0
        self._pre_vote_at = -math.inf
        self._pre_votes: set[str] = set()
        self._transfer = False
        self._votes: set[str] = set()
        self._electorate = core.configuration
        """The configuration when this member last became a candidate. Votes count only while it holds."""
        self._attempts = 0
        self.leader_contact_at = -math.inf
        """The time of the last message from the current term's leader."""
        first_wait_s = (_FIRST_WAIT_SHARE + core.random.random()) * core.timings.election_s
        self._election_deadline = core.now + first_wait_s

    def record_leader_contact(self) -> None:
        """Reset the election timer after a message from the current leader."""
        self.leader_contact_at = self._core.now
        if not self._transfer or self._core.now - self._pre_vote_at >= self._core.timings.election_s:
            # During a leadership transfer the old leader still sends heartbeats. They must not cancel the
            # pre-vote that it requested, unless that pre-vote is an election timeout old.
            self._pre_votes.clear()
        self._attempts = 0
        self._reset_timer()

    def lost_leader(self) -> None:
        """Schedule a pre-vote almost immediately, because the leader disconnected or stepped down."""
        self.leader_contact_at = -math.inf
        self._attempts = 0
        self._election_deadline = self._core.now + self._core.random.random() * _LOST_LEADER_S

    def tick(self) -> None:
        """Advance the election timer, and start a pre-vote if the election timeout has elapsed."""
        core = self._core
        if self._is_syncing_vote:
            wait_s = min(VOTE_SYNCS * core.unsynced_s, MAX_VOTE_WAIT_S)
            self._election_deadline = max(self._election_deadline, core.now + wait_s)
        elif core.is_leader or not core.fit_to_lead or not core.is_voter:
            self._reset_timer()
        elif core.term == 0 and not self._is_quorum_linked:
            self.lost_leader()  # A new cluster has no leader to wait for: elect one once a quorum is linked.
        elif core.now >= self._election_deadline:
            self._start_pre_vote(transfer=False)

    @property
    def _is_syncing_vote(self) -> bool:
        log = self._core.journal
        return log.vote is not None and (log.term, log.vote) != (log.synced_term, log.synced_vote)

    @property
    def _is_quorum_linked(self) -> bool:
        core = self._core
        linked_others = len(core.links.keys() & core.others)
        return linked_others + 1 >= core.majority

    def _reset_timer(self) -> None:
        """Restart the election timer, with a random timeout of one to two `election_s`."""
        core = self._core
        self._election_deadline = core.now + (1 + core.random.random()) * core.timings.election_s

    def _jittered(self, wait_s: float) -> float:
        """A random time between half and one and a half of `wait_s`, so that candidates rarely collide."""
        return wait_s * (0.5 + self._core.random.random())

    def _start_pre_vote(self, *, transfer: bool) -> None:
        """Request pre-votes for the next term from the other voters, if a quorum is connected."""
        core = self._core
        self._schedule_retry()
        if not self._is_quorum_linked:
            return
        self._pre_vote_term = core.term + 1
        self._transfer = transfer
        self._pre_votes = {core.member_id}
        self._pre_vote_id += 1
        self._pre_vote_at = core.now
        if core.rules.pre_vote:
            last_index = core.journal.last_index
            last_term = core.journal.last_term
            core.broadcast(PreVote(self._pre_vote_term, last_index, last_term, transfer, self._pre_vote_id))
            self._campaign_if_quorum()
        else:
            self._campaign()

    def _schedule_retry(self) -> None:
        """Set the time of the next pre-vote, which is sooner just after the leader was lost."""
        core = self._core
        if self._attempts < len(_RETRIES_S) and self.leader_contact_at == -math.inf:
            wait_s = _RETRIES_S[self._attempts]
        else:
            wait_s = core.timings.election_s
        self._attempts += 1
        self._election_deadline = core.now + self._jittered(wait_s)

    def _campaign_if_quorum(self) -> None:
        if len(self._pre_votes) >= self._core.majority:
            self._campaign()

    def _campaign(self) -> None:
        """Become a candidate: increment the term, and send RequestVote to the other voters."""
        core = self._core
        self._pre_votes.clear()
        self._votes = set()
        self._electorate = core.configuration
        self._election_deadline = core.now + self._jittered(core.timings.election_s)
        core.engine.campaign(core.now)

    def linked(self, peer: str) -> None:
        """Repeat a candidate's vote request, which may have been lost with the previous link.

        After a slow sync of its own vote, the candidate would otherwise wait up to `MAX_VOTE_WAIT_S` in vain.
        """
        core = self._core
        if core.engine.is_candidate and peer in core.others and peer not in self._votes:
            request = VoteRequest(core.term, core.journal.last_index, core.journal.last_term)
            core.send_after_sync(peer, request)

    def handle_pre_vote(self, peer: str, request: PreVote) -> None:
        """Respond to a pre-vote request, without changing this member's term or vote."""
        core = self._core
        granted = self._would_vote(request)
        if granted and self._pre_votes and peer > core.member_id:
            self._pre_votes.clear()
        if granted and not self._pre_votes:
            earliest = core.now + _GRANTED_WAIT_SHARE * core.timings.election_s
            self._election_deadline = max(self._election_deadline, earliest)
        if not granted and request.term > core.term and not self._is_syncing_vote:
            # The peer has given up on this term, so a longer wait after a slow vote only prolongs the outage.
            latest = core.now + 2 * core.timings.election_s
            self._election_deadline = min(self._election_deadline, latest)
        core.send_after_sync(peer, PreVoteAnswer(request.term, granted, core.term, request.question))

    def _would_vote(self, request: PreVote) -> bool:
        """Return whether this member grants a pre-vote."""
        if request.term <= self._core.term or self._is_syncing_vote:
            return False
        if self.has_live_leader and not request.transfer:
            return False
        return self._is_up_to_date(request)

    def _is_up_to_date(self, request: PreVote | VoteRequest) -> bool:
        """Return whether the candidate's log is at least as up to date as this one (Raft 5.4.1)."""
        log = self._core.journal
        return (request.last_term, request.last_index) >= (log.last_term, log.last_index)

    @property
    def has_live_leader(self) -> bool:
        """Whether this member is the leader, or had a message from one within an election timeout."""
        core = self._core
        return core.is_leader or core.now - self.leader_contact_at < core.timings.election_s

    def handle_pre_vote_response(self, peer: str, answer: PreVoteAnswer) -> None:
        """Count a granted pre-vote, and campaign on a quorum; or adopt a higher term."""
        core = self._core
        if answer.current_term > core.term:
            core.engine.observe_term(core.now, answer.current_term)
            self._pre_votes.clear()
        elif answer.granted and self._pre_votes and self._is_current_round(answer):
            if peer in core.others:
                self._pre_votes.add(peer)
            self._campaign_if_quorum()

    def _is_current_round(self, response: PreVoteAnswer) -> bool:
        """Return whether a response is for the current pre-vote round.

        An earlier round may have been for a leadership transfer, which voters grant despite a live leader.
        """
        core = self._core
        is_same_round = response.question == self._pre_vote_id or not core.rules.answer_once
        return is_same_round and response.term == self._pre_vote_term == core.term + 1

    def handle_vote_request(self, peer: str, request: VoteRequest) -> None:
        """Pass a vote request to PySyncObj. The response is sent once the vote is durable.

        PySyncObj ignores a repeated request, although the first response may have been lost with its link.
        """
        core = self._core
        if (request.term, peer) == (core.term, core.journal.vote) and self._is_up_to_date(request):
            core.send_after_sync(peer, VoteGranted(core.term))
        elif request.term > core.term:
            self._pre_votes.clear()
            self._reset_timer()
        core.engine.vote_requested(core.now, peer, request)

    def handle_vote(self, peer: str, vote: VoteGranted) -> None:
        """Count a vote, once per voter and never from a learner. PySyncObj itself only counts messages.

        Votes are ignored if a snapshot changed the configuration during the campaign, because those counted
        so far may not be members any more.
        """
        core = self._core
        if peer not in core.others or peer in self._votes or core.configuration is not self._electorate:
            return
        if vote.term == core.term and core.engine.is_candidate:
            self._votes.add(peer)
            core.engine.vote_granted(core.now, peer, vote)

    def timeout_now(self, peer: str, message: TimeoutNow) -> None:
        """Start a pre-vote for a leadership transfer, which voters grant even with a live leader."""
        core = self._core
        if message.term == core.term and peer == core.leader and core.fit_to_lead and core.is_voter:
            self._start_pre_vote(transfer=True)
