"""Proposals: batching, forwarding, retries and timeouts."""

from __future__ import annotations

import pytest

from raftos.consensus.raft.messages import Acknowledged, Append, ForwardAnswered, Forwarded, Outcome
from raftos.consensus.raft.proposals import (
    MAX_BATCH_BYTES,
    MAX_BATCH_REQUESTS,
    MAX_PENDING_BYTES,
    MIN_PIPELINED_REQUESTS,
)
from raftos.errors import NoQuorum, OutcomeUnknown, Overloaded
from raftos.state.command import encode_request
from raftos.state.domains import kv
from tests.unit.consensus.wire import Frame, Wire, request, requests_of


def no_acknowledgements(frame: Frame) -> bool:
    return not isinstance(frame.message, Acknowledged)


def entry_sizes(wire: Wire, name: str) -> list[int]:
    """Return the number of requests in each non-empty entry that a member has applied."""
    counts = [len(requests_of(payload)[1]) for _, payload in wire.members[name].applied]
    return [count for count in counts if count]


def test_idle_leader_proposes_immediately_and_busy_leader_batches() -> None:
    wire = Wire()
    wire.elect("a")
    tokens = [wire.propose("a", str(number)) for number in range(20)]
    wire.deliver()
    assert entry_sizes(wire, "a") == [1, 1, 18]
    assert [wire.ended[token] for token in tokens] == [[request(str(number))] for number in range(20)]


def test_request_count_per_entry_is_limited() -> None:
    wire = Wire()
    wire.elect("a")
    half = ["x"] * (MAX_BATCH_REQUESTS // 2 + 1)
    for _ in range(4):
        wire.propose("a", *half)
    wire.deliver()
    assert entry_sizes(wire, "a") == [len(half)] * 4


def test_entry_size_is_limited_unless_one_proposal_exceeds_it() -> None:
    wire = Wire()
    wire.elect("a")
    for size in (1, 1, MAX_BATCH_BYTES // 2, MAX_BATCH_BYTES // 2, MAX_BATCH_BYTES + 9, 1):
        wire.propose("a", "x" * size)
    wire.deliver()
    assert entry_sizes(wire, "a") == [1] * 6


def test_at_most_two_entries_are_in_flight() -> None:
    wire = Wire()
    wire.elect("a")
    before = wire.members["a"].journal.last_index
    for number in range(10):
        wire.propose("a", str(number))
    assert wire.members["a"].journal.last_index == before + 2


@pytest.mark.parametrize("under_way", [3, MIN_PIPELINED_REQUESTS, 5 * MIN_PIPELINED_REQUESTS])
def test_second_entry_waits_until_it_is_large_enough(under_way: int) -> None:
    wire = Wire()
    wire.elect("a")
    before = wire.members["a"].journal.last_index
    wire.propose("a", *["x"] * under_way)
    enough = min(under_way, MIN_PIPELINED_REQUESTS)
    for _ in range(enough - 1):
        wire.propose("a", "x")
    assert wire.members["a"].journal.last_index == before + 1
    wire.propose("a", "x")
    assert wire.members["a"].journal.last_index == before + 2
    wire.deliver()
    assert entry_sizes(wire, "a") == [under_way, enough]


def test_small_batch_is_proposed_when_the_entry_in_flight_commits() -> None:
    wire = Wire()
    wire.elect("a")
    wire.propose("a", *["x"] * 10)
    token = wire.propose("a", "y")
    wire.deliver()
    assert wire.ended[token] == [request("y")]
    assert entry_sizes(wire, "a") == [10, 1]


def test_full_proposal_queue_rejects_as_overloaded() -> None:
    wire = Wire()
    wire.elect("a")
    wire.isolate("a")
    tokens = [
        wire.propose("a", "x" * MAX_BATCH_BYTES) for _ in range(MAX_PENDING_BYTES // MAX_BATCH_BYTES + 4)
    ]
    refused = [token for token in tokens if isinstance(wire.ended.get(token), Overloaded)]
    assert 1 <= len(refused) <= 4
    assert set(wire.ended) == set(refused)


def test_timeout_is_outcome_unknown_if_sent_and_no_quorum_otherwise() -> None:
    wire = Wire()
    wire.elect("a")
    wire.isolate("a")
    sent = [wire.propose("a", "x", within_s=0.2) for _ in range(2)]
    waiting = wire.propose("a", "y", within_s=0.2)
    longer = wire.propose("a", "z", within_s=0.5)
    wire.pass_time(0.3)
    assert all(isinstance(wire.ended[token], OutcomeUnknown) for token in sent)
    assert isinstance(wire.ended[waiting], NoQuorum)
    assert longer not in wire.ended
    wire.heal()
    wire.pass_time(0.5)
    assert wire.ended[longer] == [request("z")]
    assert request("y") not in wire.members["a"].requests


def test_expired_call_does_not_shift_other_results_in_its_entry() -> None:
    wire = Wire()
    wire.elect("a")
    wire["a"].proposals.paused = True
    wire.propose("a", "one", within_s=0.2)
    wire.propose("a", "two", "three", within_s=5)
    wire["a"].proposals.paused = False
    last = wire.propose("a", "four", within_s=5)
    wire.isolate("a")
    wire.pass_time(0.3)
    wire.heal()
    wire.pass_time(0.2)
    assert [value for value in wire.ended.values() if isinstance(value, list)] == [
        [request("two"), request("three")],
        [request("four")],
    ]
    assert wire.ended[last] == [request("four")]


def test_call_without_a_leader_fails_at_its_deadline() -> None:
    wire = Wire()
    for name in "bc":
        wire.crash(name)
    token = wire.propose("a", "x", within_s=0.5)
    wire.pass_time(0.4)
    assert token not in wire.ended
    wire.pass_time(0.2)
    assert isinstance(wire.ended[token], NoQuorum)


def test_follower_forwards_writes_and_returns_results() -> None:
    wire = Wire()
    wire.elect("a")
    tokens = [wire.propose("b", f"b{number}", f"B{number}") for number in range(6)]
    wire.deliver()
    assert [wire.ended[token] for token in tokens] == [
        [request(f"b{number}"), request(f"B{number}")] for number in range(6)
    ]


def test_follower_has_at_most_four_forwards_in_flight() -> None:
    wire = Wire()
    wire.elect("a")
    for number in range(10):
        wire.propose("b", str(number))
    assert len(wire.waiting(Forwarded)) == 4
    wire.deliver()
    assert wire.members["a"].requests == [request(str(number)) for number in range(10)]


def test_forwarded_write_is_retried_after_leader_change() -> None:
    wire = Wire()
    wire.elect("a")
    token = wire.propose("b", "x")
    wire.crash("a")
    wire.pass_time(1)
    assert wire.ended[token] == [request("x")]


def test_writes_in_flight_on_a_deposed_leader_are_retried() -> None:
    """The state machine deduplicates by request id, and each call completes once."""
    wire = Wire()
    wire.elect("a")
    own, forwarded = wire.propose("a", "own"), wire.propose("b", "forwarded")
    wire.deliver(lambda frame: isinstance(frame.message, Forwarded))
    wire.isolate("a")
    wire.until(lambda: wire.leaders() not in ([], ["a"]))
    wire.heal()
    wire.pass_time(1)
    assert wire.ended[own] == [request("own")]
    assert wire.ended[forwarded] == [request("forwarded")]
    requests = [set(member.requests) for member in wire.members.values()]
    assert requests == [{request("own"), request("forwarded")}] * 3


def overtake(wire: Wire) -> tuple[object, str]:
    """Propose on an isolated leader a, and let a new leader commit another entry at the same index.

    Returns the token of a's call and the new leader's name.
    """
    wire.elect("a")
    wire.isolate("a")
    ours = wire.propose("a", "ours", within_s=9)
    wire.until(lambda: wire.leaders() not in ([], ["a"]))
    (other,) = set(wire.leaders()) - {"a"}
    theirs = wire.propose(other, "theirs")
    wire.pass_time(0.2)
    assert wire.ended[theirs] == [request("theirs")]
    return ours, other


def test_overwritten_proposal_is_retried_and_gets_its_own_result() -> None:
    wire = Wire()
    ours, _ = overtake(wire)
    wire.heal()
    wire.pass_time(1)
    assert wire.ended[ours] == [request("ours")]


def test_non_leader_rejects_a_forward() -> None:
    wire = Wire()
    wire.elect("a")
    wire["b"].received(wire.now, "c", wire["b"].core.links["c"], Forwarded(7, 1000, [request("x")]))
    wire.step("b")
    (answer,) = wire.waiting(ForwardAnswered)
    assert answer.message == ForwardAnswered(7, Outcome.NOT_LEADER, [])


def test_forward_results_from_before_a_restart_are_not_reused() -> None:
    """A restarted member reuses forward id 1 while the leader still holds the old one."""
    wire = Wire()
    wire.elect("a")
    wire.isolate("c")
    wire.propose("b", "old")
    wire.deliver(lambda frame: isinstance(frame.message, Forwarded))
    assert wire.waiting(Append)
    wire.restart("b")
    wire.tick("a", after_s=0.1)
    wire.deliver(no_acknowledgements)
    new = wire.propose("b", "new")
    wire.deliver(no_acknowledgements)
    wire.pass_time(0.3)
    assert wire.ended[new] == [request("new")]


def test_leader_responds_to_forwards_that_expire_while_paused() -> None:
    """Without a response they would stay in flight, and four of them would block forwarding permanently."""
    wire = Wire()
    wire.elect("a")
    wire["a"].proposals.paused = True
    late = [wire.propose("b", str(number), within_s=0.1) for number in range(5)]
    wire.pass_time(0.3)
    assert [type(wire.ended[token]) for token in late] == [OutcomeUnknown] * 4 + [NoQuorum]
    wire["a"].proposals.paused = False
    token = wire.propose("b", "in time")
    wire.pass_time(0.3)
    assert wire.ended[token] == [request("in time")]
    assert wire.members["a"].requests == [request("in time")]


def test_forwarded_write_is_retried_when_the_leader_is_unresponsive() -> None:
    """The link to the old leader stays up."""
    wire = Wire()
    wire.elect("a")
    wire.isolate("a")
    token = wire.propose("b", "x")
    wire.pass_time(3)
    assert wire.ended[token] == [request("x")]


def test_entry_that_overwrote_a_proposal_does_not_complete_it() -> None:
    """Here the call is not proposed again before the other leader's entry is applied."""
    wire = Wire()
    ours, other = overtake(wire)
    wire.heal()
    wire.tick(other, after_s=wire.timings.heartbeat_s)
    wire.deliver(lambda frame: not isinstance(frame.message, Forwarded))
    assert wire.members["a"].requests == [request("theirs")]
    assert ours not in wire.ended


def test_each_forwarded_call_expires_at_its_own_deadline() -> None:
    wire = Wire()
    wire.elect("a")
    wire.isolate("a")
    tokens = [wire.propose("b", text, within_s=within_s) for text, within_s in (("x", 0.1), ("y", 0.2))]
    wire.pass_time(0.3)
    assert all(isinstance(wire.ended[token], OutcomeUnknown) for token in tokens)


@pytest.mark.parametrize("name", ["a", "b"], ids=["leader", "follower"])
def test_renewal_overtakes_queued_writes(name) -> None:
    wire, renewal = Wire(), encode_request(bytes(16), kv.Renew("lock", 1, 1000))
    wire.elect("a")
    writes = [wire.propose(member, *["x"] * 500) for member in "a" * 8 + "b" * 2]
    wire[name].propose(wire.now, "renewal", [renewal], wire.now + 5)
    wire.step(name)
    wire.deliver()
    assert entry_sizes(wire, "a") == [500, 500, 501, *[500] * 7]
    assert list(wire.ended).index("renewal") < list(wire.ended).index(writes[7])


def test_queued_proposal_of_a_reconnected_follower_is_appended_once() -> None:
    wire = Wire()
    wire.elect("a")
    for text in "123":
        wire.propose("a", text)
    token = wire.propose("b", "4")
    wire.deliver(no_acknowledgements)
    wire.unlink("a", "b")
    wire.link("a", "b")
    wire.until(lambda: token in wire.ended)
    assert wire.ended[token] == [request("4")]
    assert sum(entry_sizes(wire, "a")) == 4
