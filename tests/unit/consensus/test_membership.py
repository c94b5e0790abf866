"""Membership changes on a manually driven network: validation, quorums, promotion and removal."""

from __future__ import annotations

from dataclasses import replace

import pytest

from raftos.consensus.base import Role
from raftos.consensus.configuration import Add, Change, Configuration, Promote, Remove, Standing, encode
from raftos.consensus.raft.guard import Rules
from raftos.consensus.raft.membership import MAX_LAG_BYTES, MAX_LAG_ENTRIES
from raftos.consensus.raft.messages import (
    Acknowledged,
    Append,
    Confirmed,
    PreVote,
    PreVoteAnswer,
    Removed,
    VoteGranted,
    VoteRequest,
)
from raftos.errors import Busy, Conflict, InvalidInput, NoQuorum, NotFound, OutcomeUnknown
from tests.unit.consensus.wire import TICK_S, Wire, request

LEARN = Add("d", "127.0.0.1:4004", Standing.LEARNER)
JOIN = Add("d", "127.0.0.1:4004", Standing.JOINING)


def grown(standing: Standing = Standing.LEARNER) -> Wire:
    """Return a cluster of three voters led by a, to which a fourth member d has been added."""
    wire = Wire()
    wire.elect("a")
    wire.join("d")
    added = wire.change("a", Add("d", "127.0.0.1:4004", standing))
    wire.pass_time(0.3)
    assert isinstance(wire.ended[added], int)
    return wire


def test_learner_replicates_and_serves_but_does_not_vote() -> None:
    wire = grown()
    write, read = wire.propose("d", "x"), wire.read("d")
    wire.pass_time(0.2)
    assert wire.ended[write] == [request("x")]
    assert isinstance(wire.ended[read], int)
    assert wire.members["d"].requests == [request("x")]
    assert wire["d"].role == Role.LEARNER
    assert wire["a"].core.voters == ("a", "b", "c")


def test_learner_does_not_count_towards_the_quorum() -> None:
    """With two of three voters isolated, the learner's copy does not commit an entry."""
    wire = grown()
    wire.isolate("b")
    wire.isolate("c")
    write = wire.propose("a", "x")
    wire.pass_time(0.3)
    assert wire["a"].replication.matched("d") == wire.members["a"].journal.last_index
    assert write not in wire.ended


def test_a_learner_never_campaigns() -> None:
    wire = grown()
    for name in "abc":
        wire.isolate(name)
    wire.pass_time(5)
    assert not [frame for frame in wire.frames if isinstance(frame.message, PreVote) and frame.sender == "d"]


def test_learners_pre_vote_and_vote_do_not_count() -> None:
    wire = grown()
    wire.crash("a")
    wire.isolate("c")
    b = wire["b"]
    term = b.core.term
    b.elections._election_deadline = wire.now
    wire.tick("b")
    answer = PreVoteAnswer(term + 1, True, term, b.elections._pre_vote_id)
    b.received(wire.now, "d", b.core.links["d"], answer)
    assert b.core.term == term
    b.core.engine.campaign(wire.now)
    b.received(wire.now, "d", b.core.links["d"], VoteGranted(term + 1))
    assert not b.core.is_leader


def test_a_learner_confirms_no_read() -> None:
    wire = grown()
    wire.isolate("b")
    wire.isolate("c")
    read = wire.read("a")
    (round_,) = wire["a"].barriers._rounds
    wire["a"].received(wire.now, "d", wire["a"].core.links["d"], Confirmed(round_.term, round_.id))
    wire.step("a")
    assert read not in wire.ended


def test_joining_member_is_promoted_once_it_has_caught_up() -> None:
    wire = grown(Standing.JOINING)
    wire.until(lambda: "d" in wire["a"].core.voters)
    wire.pass_time(0.2)
    assert all(wire[name].core.voters == ("a", "b", "c", "d") for name in wire.names)
    wire.crash("a")
    wire.isolate("b")
    wire.pass_time(2)
    assert not wire.leaders(), "two of four are no majority"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("entries", "entry_bytes"), [(MAX_LAG_ENTRIES + 10, 10), (MAX_LAG_BYTES // 2**20 + 1, 2**20)]
)
def test_a_joining_member_that_lags_stays_a_learner(entries: int, entry_bytes: int) -> None:
    """A voter that lags, by entry count or by bytes, would delay every write that needs its vote."""
    wire = Wire()
    wire.elect("a")
    wire.join("d")
    for _ in range(entries):
        wire.propose("a", "x" * entry_bytes)
        wire.deliver()
    a, log = wire["a"], wire.members["a"].journal
    wire.change("a", JOIN)
    lagged = False
    while True:
        matched = a.replication.matched("d")
        lags = log.last_index - matched > MAX_LAG_ENTRIES or log.bytes_since(matched) > MAX_LAG_BYTES
        lagged |= lags and a.replication.is_responsive("d")
        wire.tick("a", after_s=TICK_S)
        if "d" in a.core.voters:
            break
        wire.give(wire.frames.pop(0))
    assert lagged, "it was never heard while it lacked much, so nothing was refused"
    assert not lags


def test_a_joining_member_that_needs_a_snapshot_stays_a_learner() -> None:
    """The number of missing entries says nothing about the size of the snapshot."""
    wire = Wire(segment_bytes=600)
    wire.elect("a")
    wire.join("d")
    for number in range(40):
        wire.propose("a", f"value {number}")
        wire.deliver()
    wire.pass_time(0.2)
    assert wire.trim("a") < MAX_LAG_ENTRIES
    wire.change("a", JOIN)
    wire.pass_time(1)
    assert wire["a"].core.learners == ("d",)
    wire.install("d", "a")
    wire.until(lambda: "d" in wire["a"].core.voters)


def test_removed_member_is_notified_and_does_not_disrupt_the_cluster() -> None:
    wire = Wire()
    wire.elect("a")
    removed = wire.change("a", Remove("c"))
    wire.pass_time(0.3)
    assert isinstance(wire.ended[removed], int)
    assert "was removed" in (wire["c"].core.expelled or "")
    term = wire["a"].core.term
    wire.pass_time(3)
    assert wire.leaders() == ["a"]
    assert wire["a"].core.term == term


def test_member_removed_while_offline_is_notified_on_return() -> None:
    wire = Wire()
    wire.elect("a")
    wire.crash("c")
    wire.change("a", Remove("c"))
    wire.pass_time(0.5)
    wire.start("c")
    wire.pass_time(0.3)
    assert "was removed" in str(wire["c"].core.expelled)


def test_removal_is_announced_only_once_committed() -> None:
    """Until then, the member may still be needed for a quorum."""
    wire = Wire()
    wire.elect("a")
    wire.isolate("b")
    wire.change("a", Remove("c"))
    wire.pass_time(0.3)
    assert not wire["a"].core.is_removed("c")
    wire.heal()
    wire.pass_time(0.5)
    assert wire["a"].core.is_removed("c")
    assert wire["c"].core.expelled


def test_removal_notice_older_than_the_configuration_is_ignored() -> None:
    wire = grown()
    d = wire["d"]
    d.received(wire.now, "a", d.core.links["a"], Removed(d.core.configuration_index - 1, 0))
    assert d.core.expelled is None


@pytest.mark.parametrize(
    ("change", "refusal"),
    [
        (Remove("a"), Conflict),
        (Promote("d"), Conflict),
        (Remove("x"), NotFound),
        (Add("x", "h:1", Standing.VOTER), InvalidInput),
    ],
)
def test_invalid_change_is_rejected_without_appending(change: Change, refusal: type[Exception]) -> None:
    wire = grown()
    wire.isolate("d")
    wire.pass_time(1.5)
    before = wire.members["a"].journal.last_index
    token = wire.change("a", change)
    assert isinstance(wire.ended[token], refusal)
    assert wire.members["a"].journal.last_index == before


def test_removal_that_would_lose_the_quorum_is_rejected() -> None:
    """With one of three voters down, removing a healthy one leaves one responsive voter of two."""
    wire = Wire()
    wire.elect("a")
    wire.crash("c")
    wire.pass_time(1.5)
    refused = wire.change("a", Remove("b"))
    assert "lose its quorum" in str(wire.ended[refused])
    allowed = wire.change("a", Remove("c"))
    wire.pass_time(0.3)
    assert isinstance(wire.ended[allowed], int)


def test_one_change_at_a_time() -> None:
    wire = Wire()
    wire.elect("a")
    wire.isolate("b")
    wire.isolate("c")
    wire.change("a", JOIN)
    second = wire.change("a", Add("e", "h:1", Standing.LEARNER))
    assert "in progress" in str(wire.ended[second])


def test_without_the_rule_two_changes_can_be_in_flight() -> None:
    """PySyncObj finding 21: the engine itself does not reject the second change."""
    wire = Wire(rules=replace(Rules(), one_change_at_a_time=False))
    wire.elect("a")
    wire.isolate("b")
    wire.isolate("c")
    wire.change("a", JOIN)
    wire.change("a", Add("e", "h:1", Standing.LEARNER))
    assert wire["a"].core.learners == ("d", "e")
    assert wire["a"].core.commit_index < wire["a"].core.configuration_index


def test_new_leader_rejects_changes_until_it_commits_in_its_term() -> None:
    wire = Wire()
    wire.elect("a")
    wire.isolate("a")
    wire.pass_time(2)
    new = next(name for name in wire.leaders() if name != "a")
    other = "c" if new == "b" else "b"
    wire.crash(other)
    wire.crash(new)
    wire.heal()
    wire.start(new)
    wire[new].elections._election_deadline = wire.now
    wire.tick(new)
    wire.deliver(lambda frame: isinstance(frame.message, PreVote | PreVoteAnswer | VoteRequest | VoteGranted))
    assert wire[new].core.is_leader
    refused = wire.change(new, JOIN)
    assert "just been elected" in str(wire.ended[refused])


def test_truncated_change_is_undone_with_outcome_unknown() -> None:
    """The configuration is derived from the log, so truncation needs no explicit rollback."""
    wire = Wire()
    wire.elect("a")
    wire.isolate("a")
    token = wire.change("a", JOIN)
    assert wire["a"].core.followers == {"b", "c", "d"}
    wire.pass_time(3)
    wire.heal()
    wire.pass_time(1)
    assert isinstance(wire.ended[token], OutcomeUnknown)
    assert wire["a"].core.followers == {"b", "c"}


def test_change_times_out_with_outcome_unknown() -> None:
    wire = Wire()
    wire.elect("a")
    wire.isolate("b")
    wire.isolate("c")
    token = wire.change("a", JOIN, within_s=0.2)
    wire.pass_time(0.3)
    assert isinstance(wire.ended[token], OutcomeUnknown)


def test_follower_rejects_changes() -> None:
    wire = Wire()
    wire.elect("a")
    assert isinstance(wire.ended[wire.change("b", JOIN)], NoQuorum)


def test_current_configuration_survives_a_restart() -> None:
    """PySyncObj finding 22: the initial configuration would vote until the change is applied again."""
    wire = grown(Standing.JOINING)
    wire.until(lambda: "d" in wire["a"].core.voters)
    wire.pass_time(0.3)
    for name in wire.names:
        wire.crash(name)
    for name in wire.names:
        wire.start(name)
        assert wire[name].core.voters == ("a", "b", "c", "d")
    wire.pass_time(3)
    assert len(wire.leaders()) == 1


def test_sole_voter_announces_only_durable_commits() -> None:
    """PySyncObj commits on a sole voter before the sync. If that fails, a learner could be ahead."""
    wire = Wire(1)
    wire.pass_time(1)
    wire.join("b")
    wire.change("a", Add("b", "h:1", Standing.LEARNER))
    wire.pass_time(0.3)
    wire.members["a"].disk_stuck = True
    wire.propose("a", "not synced")
    wire.pass_time(0.3)
    assert wire["a"].core.engine.commit_index > wire["a"].core.commit_index
    assert wire.members["b"].requests == []
    wire.repair_disk("a")
    wire.pass_time(0.3)
    assert wire.members["b"].requests == [request("not synced")]


def test_the_cluster_grows_from_one_and_shrinks_to_one() -> None:
    wire = Wire(1)
    wire.pass_time(1)
    for name in "bcde":
        wire.join(name)
        wire.change("a", Add(name, "h:1", Standing.JOINING))
        wire.until(lambda name=name: name in wire["a"].core.voters)  # type: ignore[misc]
        wire.propose("a", name)
    wire.pass_time(0.3)
    assert wire["e"].core.voters == ("a", "b", "c", "d", "e")
    for name in "edcb":
        wire.change("a", Remove(name))
        wire.pass_time(0.3)
        wire.crash(name)
    last = wire.propose("a", "alone")
    wire.pass_time(0.3)
    assert wire.ended[last] == [request("alone")]
    assert wire.members["a"].requests == [request(each) for each in [*"bcde", "alone"]]


def test_acknowledgements_of_a_removed_member_do_not_count() -> None:
    """PySyncObj finding 20: a message from a node that was just removed made the tick raise."""
    wire = Wire()
    wire.elect("a")
    core = wire["a"].core
    wire.change("a", Remove("c"))
    last = wire.members["a"].journal.last_index
    wire["a"].received(wire.now, "c", core.links["c"], Acknowledged(core.term, last + 1, True, False))
    wire.step("a")
    assert core.commit_index < last, "a and c are no majority of a and b"
    wire.pass_time(0.5)
    assert core.commit_index == last
    assert core.voters == ("a", "b")


def test_leadership_goes_to_voters_only() -> None:
    wire = grown()
    refused = wire.transfer("a", "d")
    assert isinstance(wire.ended[refused], InvalidInput)
    done = wire.transfer("a", None)
    wire.pass_time(1)
    assert wire.ended[done] in {"b", "c"}


def test_sole_voter_sends_nothing_until_its_term_is_durable() -> None:
    """After a crash it could lead the same term again, and the learner would keep conflicting entries."""
    wire = Wire(1)
    wire.pass_time(1)
    wire.join("b")
    wire.change("a", Add("b", "h:1", Standing.LEARNER))
    wire.propose("a", "first")
    wire.pass_time(0.3)
    wire.crash("a")
    wire.members["a"].disk_stuck = True
    wire.start("a")
    wire.until(lambda: wire.leaders() == ["a"])
    wire.propose("a", "lost")
    wire.pass_time(0.3)
    wire.crash("a")
    wire.members["a"].disk_stuck = False
    wire.start("a")
    wire.until(lambda: wire.leaders() == ["a"])
    wire.propose("a", "kept")
    wire.pass_time(0.5)
    assert wire.members["a"].requests == [request("first"), request("kept")]
    assert wire.members["b"].requests == wire.members["a"].requests


def test_deposed_leader_with_an_uncommitted_configuration_learns_of_its_removal() -> None:
    """No other member has that configuration, and no leader replicates to it to truncate the entry."""
    wire = Wire()
    wire.elect("b")
    wire.isolate("b")
    for number in range(10):
        wire.propose("b", f"{number}")
    wire.change("b", LEARN)
    for peer in "ac":
        wire.unlink("b", peer)
    wire.until(lambda: bool({"a", "c"}.intersection(wire.leaders())))
    wire.pass_time(1.5)
    [leader] = wire.leaders()
    removed = wire.change(leader, Remove("b"))
    wire.pass_time(0.3)
    assert wire["b"].core.configuration_index > wire.ended[removed]
    wire.heal()
    for peer in "ac":
        wire.link("b", peer)
    wire.pass_time(1)
    assert "was removed" in str(wire["b"].core.expelled)


def test_uncommitted_removal_does_not_block_the_next_election() -> None:
    """A removed member with the longest log would neither vote nor campaign, so it is not sent the entry."""
    wire = Wire()
    wire.elect("a")
    wire.cut.add(("a", "b"))
    wire.change("a", Remove("c"))
    wire.deliver()
    wire.crash("a")
    wire.heal()
    write = wire.propose("b", "x")
    wire.pass_time(3)
    assert wire.ended[write] == [request("x")]


def test_deferred_acknowledgement_of_a_removed_member_is_dropped() -> None:
    """PySyncObj finding 20: the engine no longer knows the removed member, and would raise."""
    wire = grown()
    wire.members["a"].disk_stuck = True
    wire.propose("a", "x")
    wire.deliver()
    assert wire["a"].replication.has_waiting
    removed = wire.change("a", Remove("d"))
    wire.repair_disk("a")
    wire.deliver()
    assert wire.ended[removed] == wire["a"].core.configuration_index


def test_removed_member_is_sent_no_missing_entries() -> None:
    """The follower's rejection arrives just before its removal."""
    wire = grown()
    wire.isolate("d")
    wire.propose("a", "x")
    wire.frames.clear()
    a = wire["a"]
    lacking = Acknowledged(a.core.term, 2, success=False, reset=True)
    a.received(wire.now, "d", a.core.links["d"], lacking)
    wire.change("a", Remove("d"))
    assert not [frame for frame in wire.waiting(Append) if frame.receiver == "d"]


def test_shrinking_the_quorum_commits_pending_entries_immediately() -> None:
    """No further message is needed: two of four voters had the entry, and they are now two of three."""
    wire = Wire(4)
    wire.elect("a")
    for name in "cd":
        wire.isolate(name)
    write = wire.propose("a", "x")
    wire.deliver()
    assert write not in wire.ended
    wire.isolate("b")
    wire.change("a", Remove("d"))
    assert wire.ended[write] == [request("x")]


def test_changes_are_rejected_during_a_leadership_transfer() -> None:
    wire = Wire()
    wire.elect("a")
    wire.isolate("b")
    wire.transfer("a", "b")
    refused = wire.change("a", LEARN)
    assert isinstance(wire.ended[refused], Busy)


def test_uncommitted_configuration_does_not_override_a_removal_notice() -> None:
    """This holds even if the notice carries the same term as the deposed leader's."""
    wire = Wire()
    wire.elect("b")
    wire.isolate("b")
    wire.change("b", LEARN)
    b = wire["b"]
    b.received(wire.now, "a", b.core.links["a"], Removed(b.core.configuration_index - 1, b.core.term))
    assert b.core.expelled


def test_member_removed_in_an_installed_snapshot_stops() -> None:
    wire = Wire()
    without_c = Configuration(Configuration.of("ab").peers, ("c",))
    wire["c"].install(wire.now, 20, 1, encode(without_c), 0)
    wire.step("c")
    wire.tick("c")
    assert "was removed" in str(wire["c"].core.expelled)
