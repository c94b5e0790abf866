"""Elections: when a member campaigns, and when it grants pre-votes and votes."""

from __future__ import annotations

import pytest

from raftos.consensus.configuration import Configuration, encode
from raftos.consensus.raft.guard import Rules
from raftos.consensus.raft.messages import (
    Append,
    PreVote,
    PreVoteAnswer,
    StaleTerm,
    TimeoutNow,
    VoteGranted,
    VoteRequest,
)
from raftos.errors import Conflict
from tests.unit.consensus.wire import Frame, Wire


def terms(wire: Wire) -> list[int]:
    return [wire[name].core.term for name in wire.names]


def ask(wire: Wire, voter: str, question: PreVote, asker: str = "c") -> bool:
    """Send a pre-vote to `voter`, and return whether it was granted."""
    wire[voter].received(wire.now, asker, wire[voter].core.links[asker], question)
    wire.step(voter)
    answers = [frame for frame in wire.waiting(PreVoteAnswer) if frame.sender == voter]
    wire.frames.clear()
    (answer,) = [frame.message for frame in answers]
    assert isinstance(answer, PreVoteAnswer)
    return answer.granted


def test_idle_cluster_elects_one_stable_leader() -> None:
    wire = Wire()
    wire.until(lambda: bool(wire.leaders()))
    wire.pass_time(0.5)
    leader, term = wire.leaders(), terms(wire)
    wire.pass_time(5)
    assert wire.leaders() == leader
    assert terms(wire) == term


def test_new_cluster_elects_a_leader_as_soon_as_a_quorum_is_linked() -> None:
    wire = Wire()
    wire.crash("b")
    wire.crash("c")
    wire.pass_time(2)
    wire.start("b")
    assert wire.until(lambda: bool(wire.leaders())) <= 0.1


def test_single_member_elects_itself_and_commits_only_durable_entries() -> None:
    wire = Wire(1)
    wire.members["a"].disk_stuck = True
    wire.pass_time(2)
    token = wire.propose("a", "x")
    wire.pass_time(1)
    assert wire.leaders() == ["a"]
    assert token not in wire.ended
    wire.repair_disk("a")
    wire.pass_time(0.1)
    assert token in wire.ended


def test_closed_link_to_the_leader_starts_an_election_immediately() -> None:
    """A killed daemon's links close, so there is no need to wait for the election timeout."""
    wire = Wire()
    wire.elect("a")
    wire.crash("a")
    assert wire.until(lambda: bool(wire.leaders())) <= 0.2


def test_unresponsive_leader_is_replaced_within_two_and_a_half_timeouts() -> None:
    wire = Wire()
    wire.elect("a")
    wire.isolate("a")
    assert wire.until(lambda: wire.leaders() not in ([], ["a"])) <= 2.5 * wire.timings.election_s


def test_leader_without_quorum_steps_down_in_the_same_term() -> None:
    wire = Wire()
    wire.elect("a")
    wire.isolate("a")
    term = wire["a"].core.term
    wire.until(lambda: not wire["a"].core.is_leader)
    assert wire["a"].core.term == term


def test_partitioned_member_does_not_raise_its_term_or_depose_the_leader() -> None:
    wire = Wire()
    wire.elect("a")
    before = terms(wire)
    wire.isolate("c")
    wire.pass_time(10)
    wire.heal()
    wire.pass_time(2)
    assert wire.leaders() == ["a"]
    assert terms(wire) == before


def test_without_pre_vote_a_partitioned_member_deposes_the_leader() -> None:
    wire = Wire(rules=Rules(pre_vote=False))
    wire.elect("a")
    before = max(terms(wire))
    wire.isolate("c")
    wire.pass_time(10)
    wire.heal()
    wire.pass_time(2)
    assert max(terms(wire)) > before + 3


def test_pre_vote_is_rejected_while_the_leader_is_alive_except_for_a_transfer() -> None:
    wire = Wire()
    wire.elect("a")
    journal, term = wire.members["b"].journal, wire["b"].core.term
    question = PreVote(term + 1, journal.last_index, journal.last_term, transfer=False, question=1)
    assert not ask(wire, "b", question)
    assert ask(wire, "b", PreVote(term + 1, journal.last_index, journal.last_term, transfer=True, question=2))
    wire.now += wire.timings.election_s
    assert ask(wire, "b", question)


@pytest.mark.parametrize(
    ("terms_ahead", "index_ahead", "log_term_ahead", "granted"),
    [
        (1, 0, 0, True),
        (1, 5, 0, True),
        (1, -1, 1, True),
        (0, 0, 0, False),
        (1, -1, 0, False),
        (1, 9, -1, False),
    ],
)
def test_pre_vote_needs_a_higher_term_and_an_up_to_date_log(
    terms_ahead: int, index_ahead: int, log_term_ahead: int, granted: bool
) -> None:
    wire = Wire()
    wire.elect("a")
    wire.now += wire.timings.election_s
    journal, term = wire.members["b"].journal, wire["b"].core.term
    question = PreVote(
        term + terms_ahead,
        journal.last_index + index_ahead,
        journal.last_term + log_term_ahead,
        transfer=False,
        question=1,
    )
    assert ask(wire, "b", question) == granted
    assert wire["b"].core.term == term


def test_lower_id_withdraws_from_simultaneous_pre_votes() -> None:
    wire = Wire()
    wire.elect("a")
    wire.crash("a")
    for name in "bc":
        wire[name].elections._election_deadline = wire.now
        wire[name].tick(wire.now)
        wire.step(name)
    wire.deliver()
    assert wire.leaders() == ["c"]


def test_vote_request_waits_until_the_candidates_vote_is_durable() -> None:
    """If the candidate restarted before the sync, it could vote for another member in the same term."""
    wire = Wire()
    wire.elect("a")
    wire.crash("a")
    wire.members["b"].disk_stuck = True
    wire["b"].elections.lost_leader()
    wire.tick("b", after_s=0.025)
    wire.deliver()
    assert wire["b"].core.engine.is_candidate
    assert not wire.waiting(VoteRequest)
    wire.repair_disk("b")
    assert wire.waiting(VoteRequest)


def test_a_vote_is_sent_only_when_it_is_durable() -> None:
    wire = Wire()
    wire.elect("a")
    wire.crash("a")
    wire.members["c"].disk_stuck = True
    wire["b"].elections.lost_leader()
    wire.tick("b", after_s=0.025)
    wire.deliver()
    assert wire["b"].core.engine.is_candidate
    assert not wire.leaders()
    wire.repair_disk("c")
    wire.deliver()
    assert wire.leaders() == ["b"]


def test_a_member_votes_once_in_a_term_even_across_a_restart() -> None:
    wire = Wire()
    wire.elect("a")
    journal, term = wire.members["b"].journal, wire["b"].core.term
    wire.crash("a")
    request = VoteRequest(term + 1, journal.last_index + 1, term)
    wire["b"].received(wire.now, "c", wire["b"].core.links["c"], request)
    wire.step("b")
    assert wire.waiting(VoteGranted)
    wire.restart("b")
    wire.start("a")
    assert wire.members["b"].journal.vote == "c"
    wire.frames.clear()
    wire["b"].received(wire.now, "a", wire["b"].core.links["a"], request)
    wire.step("b")
    assert not wire.waiting(VoteGranted)


def test_votes_are_counted_once_for_each_voter() -> None:
    """PySyncObj counts messages, so a duplicated vote would make a quorum of five."""
    wire = Wire(5)
    wire["a"].elections.lost_leader()
    wire.tick("a", after_s=0.025)
    wire.deliver(lambda frame: not isinstance(frame.message, VoteGranted))
    assert wire["a"].core.engine.is_candidate
    one = next(frame for frame in wire.waiting(VoteGranted) if frame.sender == "b")
    for _ in range(4):
        wire.give(one)
    assert not wire.leaders()
    wire.deliver()
    assert wire.leaders() == ["a"]


def test_votes_of_an_earlier_term_do_not_count() -> None:
    wire = Wire()
    wire["a"].elections.lost_leader()
    wire.tick("a", after_s=0.025)
    wire.deliver(lambda frame: not isinstance(frame.message, VoteGranted))
    late = wire.waiting(VoteGranted)
    wire["a"].core.engine.campaign(wire.now)
    wire.step("a")
    for frame in late:
        wire.give(frame)
    assert not wire.leaders()


def test_timeout_now_is_accepted_only_from_the_current_leader() -> None:
    wire = Wire()
    wire.elect("a")
    term = wire["b"].core.term
    for sender, order in (("c", TimeoutNow(term)), ("a", TimeoutNow(term - 1))):
        wire["b"].received(wire.now, sender, wire["b"].core.links[sender], order)
        wire.step("b")
        assert not wire.waiting(PreVote)
    wire["b"].received(wire.now, "a", wire["b"].core.links["a"], TimeoutNow(term))
    wire.step("b")
    assert wire.waiting(PreVote)


def test_follower_with_a_higher_term_forces_a_new_election() -> None:
    """Otherwise a member that raised its term in a failed campaign would never follow again."""
    wire = Wire()
    wire.elect("a")
    wire["c"].core.engine.campaign(wire.now)
    wire.step("c")
    wire.frames.clear()
    ahead = wire["c"].core.term
    wire.pass_time(3)
    assert len(wire.leaders()) == 1
    assert len(set(terms(wire))) == 1
    assert terms(wire)[0] > ahead - 1


def test_five_members_elect_a_leader_with_two_down() -> None:
    wire = Wire(5)
    wire.elect("e")
    wire.crash("e")
    wire.crash("d")
    wire.until(lambda: bool(wire.leaders()))
    token = wire.propose("a", "x")
    wire.pass_time(0.5)
    assert token in wire.ended


def test_member_without_links_to_a_quorum_sends_no_pre_vote() -> None:
    wire = Wire(5)
    for name in "cde":
        wire.crash(name)
    wire.delivered.clear()
    wire.pass_time(3)
    assert not [frame for frame in wire.delivered if isinstance(frame.message, PreVote)]


@pytest.mark.parametrize("luck", range(1, 12))
def test_member_with_a_stalled_disk_does_not_disrupt_the_new_leader(luck: int) -> None:
    """Its vote requests would be sent after the sync, long after another member was elected."""
    wire = Wire()
    wire.elect("a")
    for name in wire.names:
        for _ in range(luck):
            wire[name].core.random.random()
    wire.members["a"].disk_stuck = True
    wire.propose("a", "x")
    wire.pass_time(3)
    leader, term = wire.leaders(), wire[wire.leaders()[0]].core.term
    wire.repair_disk("a")
    wire.pass_time(1)
    assert wire.leaders() == leader != ["a"]
    assert terms(wire) == [term] * 3


def test_unhealthy_member_does_not_campaign() -> None:
    wire = Wire()
    wire.elect("a")
    wire["b"].set_trouble(wire.now, "disk full")
    wire.crash("a")
    wire.delivered.clear()
    wire.pass_time(2)
    assert wire.leaders() == ["c"]
    assert not any(_campaigns(frame, "b") for frame in wire.delivered)


def _campaigns(frame: Frame, name: str) -> bool:
    return frame.sender == name and isinstance(frame.message, PreVote | VoteRequest | Append)


def test_votes_of_members_removed_by_a_snapshot_do_not_count() -> None:
    """Otherwise the candidate would lead five members with only one valid vote besides its own."""
    wire = Wire(7)
    g = wire["g"]
    g.elections._campaign()
    term = g.core.term
    for voter in "ef":
        g.received(wire.now, voter, g.core.links[voter], VoteGranted(term))
    g.install(wire.now, 20, 1, encode(Configuration.of("abcdg")), 0)
    g.received(wire.now, "a", g.core.links["a"], VoteGranted(term))
    assert not g.core.is_leader


def pre_vote_in_flight() -> tuple[Wire, Frame]:
    """Return a cluster in which b and c have lost their leader, and b's undelivered pre-vote for c."""
    wire = Wire()
    wire.elect("a")
    for name in "bc":
        wire[name].elections.lost_leader()
    wire.tick("c", after_s=0.02)
    wire.deliver(lambda frame: frame.receiver == "b")
    [answer] = wire.waiting(PreVoteAnswer)
    return wire, answer


def test_pre_vote_granted_before_a_heartbeat_does_not_count() -> None:
    """The leader is alive, and a campaign would depose it."""
    wire, consent = pre_vote_in_flight()
    wire.tick("a", after_s=wire.timings.heartbeat_s)
    wire.deliver(lambda frame: isinstance(frame.message, Append))
    wire.give(consent)
    assert not wire["c"].core.engine.is_candidate


def test_pre_vote_for_an_outdated_term_does_not_count() -> None:
    wire, consent = pre_vote_in_flight()
    c = wire["c"]
    c.received(wire.now, "a", c.core.links["a"], StaleTerm(c.core.term + 1))
    wire.give(consent)
    assert not c.core.engine.is_candidate


def test_unanswered_pre_vote_is_retried_with_backoff() -> None:
    """Only responses to the latest round count, so retrying on every tick would starve slow voters."""
    wire = Wire()
    wire.elect("a")
    wire.crash("a")
    wire.isolate("c")
    wire.pass_time(1)
    questions = [frame for frame in wire.waiting(PreVote) if frame.sender == "c"]
    assert 1 <= len(questions) < 10


def test_late_vote_of_an_earlier_term_does_not_mask_the_current_vote() -> None:
    wire = Wire(5)
    a = wire["a"]
    for _ in range(2):
        a.elections._campaign()
    term = a.core.term
    for voter, voted in (("b", term - 1), ("b", term), ("c", term)):
        a.received(wire.now, voter, a.core.links[voter], VoteGranted(voted))
    assert a.core.is_leader


def test_unhealthy_member_ignores_timeout_now() -> None:
    wire = Wire()
    wire.elect("a")
    b = wire["b"]
    b.set_trouble(wire.now, "disk full")
    b.received(wire.now, "a", b.core.links["a"], TimeoutNow(b.core.term))
    wire.step("b")
    assert not wire.waiting(PreVote)


def test_late_pre_vote_of_an_aborted_transfer_does_not_depose_the_leader() -> None:
    """The transfer's caller was told that the leader is unchanged."""
    wire = Wire()
    wire.elect("a")
    term = wire["a"].core.term
    done = wire.transfer("a", "b")
    wire.tick("a", after_s=0.025)
    wire.deliver(lambda frame: not isinstance(frame.message, PreVoteAnswer))
    [consent] = [frame for frame in wire.waiting(PreVoteAnswer) if frame.sender == "c"]
    wire.frames = [frame for frame in wire.frames if not isinstance(frame.message, PreVoteAnswer)]
    wire.pass_time(10)
    assert isinstance(wire.ended[done], Conflict)
    wire.give(consent)
    wire.deliver()
    assert wire["a"].core.term == term
    assert wire.leaders() == ["a"]
