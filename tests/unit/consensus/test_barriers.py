"""Read index: a linearizable read completes only after a quorum has confirmed the leader."""

from __future__ import annotations

from raftos.consensus.configuration import Remove
from raftos.consensus.raft.barriers import _Read
from raftos.consensus.raft.messages import (
    Append,
    BarrierAnswered,
    BarrierAsked,
    Confirm,
    Confirmed,
    StaleTerm,
)
from raftos.errors import NoQuorum
from tests.unit.consensus.wire import Frame, Wire


def no_confirmations(frame: Frame) -> bool:
    return not isinstance(frame.message, Confirmed)


def test_read_waits_until_earlier_writes_are_applied_locally() -> None:
    wire = Wire()
    wire.elect("a")
    wire.members["b"].apply_stuck = True
    write = wire.propose("a", "x")
    wire.deliver()
    assert write in wire.ended
    reads = {name: wire.read(name) for name in wire.names}
    wire.pass_time(0.1)
    index = wire["a"].core.commit_index
    assert [wire.ended.get(reads[name]) for name in wire.names] == [index, None, index]
    wire.members["b"].apply_stuck = False
    wire.pass_time(0.1)
    assert wire.ended[reads["b"]] == index


def test_pending_reads_share_a_round_and_later_reads_use_the_next() -> None:
    """A confirmation that was in flight before a read started proves nothing about that read."""
    wire = Wire()
    wire.elect("a")
    first = [wire.read("a") for _ in range(5)]
    second = [wire.read("a") for _ in range(5)]
    rounds = {frame.message.round for frame in wire.waiting(Confirm) if isinstance(frame.message, Confirm)}
    assert len(rounds) == 1
    wire.deliver(lambda frame: isinstance(frame.message, Confirm))
    confirmations = wire.waiting(Confirmed)
    wire.give(confirmations[0])
    assert set(wire.ended) == {first[0]}
    wire.deliver()
    assert set(wire.ended) == {*first, *second}


def test_follower_has_one_read_index_request_in_flight() -> None:
    wire = Wire()
    wire.elect("a")
    reads = [wire.read("b") for _ in range(10)]
    assert len(wire.waiting(BarrierAsked)) == 1
    wire.delivered.clear()
    wire.deliver()
    assert set(reads) <= set(wire.ended)
    assert len([frame for frame in wire.delivered if isinstance(frame.message, BarrierAsked)]) == 2


def test_new_leader_serves_reads_only_after_committing_in_its_term() -> None:
    """Until then, the new leader does not know its predecessor's commit index."""
    wire = Wire()
    wire.elect("a")
    wire.isolate("c")
    write = wire.propose("a", "x")
    wire.deliver(lambda frame: frame.receiver == "b" or not isinstance(frame.message, Append))
    wire.deliver(lambda frame: frame.receiver == "a")
    assert write in wire.ended
    assert wire["b"].core.commit_index < wire["a"].core.commit_index
    committed = wire["a"].core.commit_index
    wire.crash("a")
    wire.heal()
    wire["b"].elections.lost_leader()
    wire.tick("b", after_s=0.025)
    wire.deliver(lambda frame: not isinstance(frame.message, Append))
    assert wire.leaders() == ["b"]
    read = wire.read("b")
    wire.deliver(lambda frame: not isinstance(frame.message, Append))
    assert read not in wire.ended
    wire.pass_time(0.3)
    assert wire.ended[read] >= committed


def test_deposed_leader_is_not_confirmed_by_another_term() -> None:
    wire = Wire()
    wire.elect("a")
    wire.isolate("a")
    wire.until(lambda: wire.leaders() not in ([], ["a"]))
    assert "a" in wire.leaders()
    read = wire.read("a", within_s=0.3)
    wire.heal()
    wire.pass_time(0.025)
    assert "a" not in wire.leaders()
    wire.pass_time(1)
    assert wire.ended[read] >= max(wire[name].core.commit_index for name in "bc")


def test_read_on_isolated_leader_fails_with_no_quorum() -> None:
    wire = Wire()
    wire.elect("a")
    wire.isolate("a")
    read = wire.read("a", within_s=0.3)
    wire.pass_time(0.4)
    assert isinstance(wire.ended[read], NoQuorum)


def test_confirmation_waits_for_no_sync() -> None:
    wire = Wire()
    for name in "bc":
        wire.members[name].disk_stuck = True
    core = wire["b"].core
    wire["b"].received(wire.now, "a", core.links["a"], Append(1, 1, 1, 0, []))
    wire["b"].received(wire.now, "a", core.links["a"], Confirm(1, 1))
    wire.step("b")
    assert core.term == 1
    assert wire.waiting(Confirmed)


def test_follower_does_not_confirm_another_term() -> None:
    wire = Wire()
    wire.elect("a")
    core = wire["b"].core
    for term in (core.term - 1, core.term + 1):
        wire["b"].received(wire.now, "a", core.links["a"], Confirm(term, 99))
        wire.step("b")
    assert not wire.waiting(Confirmed)


def test_read_is_retried_at_the_new_leader_after_a_crash() -> None:
    wire = Wire()
    wire.elect("a")
    read = wire.read("b")
    assert wire.waiting(BarrierAsked)
    wire.crash("a")
    wire.pass_time(1)
    assert wire.ended[read] == wire["b"].core.commit_index


def test_single_member_confirms_its_own_reads() -> None:
    wire = Wire(1)
    wire.until(lambda: bool(wire.leaders()))
    read = wire.read("a")
    wire.pass_time(0.15)
    assert wire.ended[read] == wire["a"].core.commit_index


def test_read_index_requested_before_a_restart_is_not_reused() -> None:
    """A restarted member reuses request id 1 while the leader is still serving the old request."""
    wire = Wire()
    wire.elect("a")
    wire.read("b")
    wire.deliver(no_confirmations)
    wire.restart("b")
    wire.tick("a", after_s=0.1)
    wire.deliver(no_confirmations)
    write = wire.propose("a", "x")
    wire.deliver(no_confirmations)
    assert write in wire.ended
    read = wire.read("b")
    wire.deliver()
    assert wire.ended[read] >= wire["a"].core.commit_index


def test_slow_confirmation_does_not_block_later_follower_reads() -> None:
    """Follower syncs take 0.7 s: fast enough to keep the leader, too slow to confirm it within 1 s."""
    wire = Wire()
    wire.elect("a")
    wire.members["b"].disk_stuck = wire.members["c"].disk_stuck = True
    wire.propose("a", "x")
    wire.deliver()
    first = {name: wire.members[name].begin_write() for name in "bc"}
    wire.propose("a", "y")
    wire.read("b", within_s=1.2)
    wire.pass_time(0.7)
    for name, write in first.items():
        wire.finish_write(name, write)
    second = {name: wire.members[name].begin_write() for name in "bc"}
    wire.pass_time(0.7)
    for name, write in second.items():
        wire.finish_write(name, write)
    wire.repair_disk("b")
    wire.repair_disk("c")
    wire.pass_time(0.5)
    assert wire.leaders() == ["a"]
    read = wire.read("b")
    wire.pass_time(0.5)
    assert wire.ended[read] == wire["b"].core.commit_index


def test_round_completes_when_a_removal_shrinks_the_quorum() -> None:
    """No further message is needed, and the later read starts its own round immediately."""
    wire = Wire(2)
    wire.elect("a")
    first, second = wire.read("a"), wire.read("a")
    assert not wire.ended.keys() & {first, second}
    wire.change("a", Remove("b"))
    assert {first, second} <= wire.ended.keys()


def test_late_confirmation_does_not_count_for_the_next_round() -> None:
    """The confirmation only shows who led when the previous round started."""
    wire = Wire()
    wire.elect("a")
    first = wire.read("a")
    wire.deliver(no_confirmations)
    in_time, late = wire.waiting(Confirmed)
    wire.give(in_time)
    assert first in wire.ended
    second = wire.read("a")
    wire.give(late)
    assert second not in wire.ended


def test_round_is_retried_when_its_messages_are_lost() -> None:
    wire = Wire()
    wire.elect("a")
    read = wire.read("a")
    wire.frames.clear()
    wire.pass_time(0.3)
    assert wire.ended[read] == wire["a"].core.commit_index


def test_response_to_an_abandoned_read_index_request_is_ignored() -> None:
    """The old read index could miss writes committed since."""
    wire = Wire()
    wire.elect("a")
    read = wire.read("b")
    wire.deliver(lambda frame: not isinstance(frame.message, BarrierAnswered))
    [late] = wire.waiting(BarrierAnswered)
    wire["b"].elections.lost_leader()
    wire.step("b")
    wire.tick("a", after_s=wire.timings.heartbeat_s)
    wire.deliver(lambda frame: isinstance(frame.message, Append))
    wire.give(late)
    assert read not in wire.ended
    wire.deliver()
    assert read in wire.ended


def test_read_rejected_by_a_former_leader_is_retried() -> None:
    wire = Wire()
    wire.elect("a")
    read = wire.read("b")
    wire.deliver(no_confirmations)
    wire.frames.clear()
    wire["a"].core.engine.observe_term(wire.now, wire["a"].core.term + 1)
    wire.step("a")
    [handed_back] = wire.waiting(BarrierAnswered)
    wire.give(handed_back)
    assert read not in wire.ended
    wire.pass_time(2)
    assert wire.ended[read] == wire["b"].core.commit_index


def test_read_is_retried_when_the_leader_is_unresponsive() -> None:
    """The link to the old leader stays up."""
    wire = Wire()
    wire.elect("a")
    wire.isolate("a")
    read = wire.read("b")
    wire.pass_time(3)
    assert wire.ended[read] == wire["b"].core.commit_index


def test_read_completes_exactly_when_its_index_is_applied() -> None:
    wire = Wire()
    wire.elect("a")
    a = wire["a"]
    a.barriers._resolve(_Read(wire.now + 1, "read"), a.barriers.applied_index + 2)
    for ended in (False, True):
        a.applied(wire.now, [(a.barriers.applied_index + 1, [])], 0)
        wire.step("a")
        assert ("read" in wire.ended) == ended


def test_expired_read_does_not_delay_other_reads() -> None:
    wire = Wire()
    wire.elect("a")
    a, applied = wire["a"], wire["a"].barriers.applied_index
    for ahead in (1, 9, 2, 10, 11, 3):
        a.barriers._resolve(_Read(wire.now + (0.1 if ahead == 1 else 5), ahead), applied + ahead)
    wire.tick("a", after_s=0.2)
    a.applied(wire.now, [(applied + 3, [])], 0)
    wire.step("a")
    assert [wire.ended.get(ahead) for ahead in (2, 3, 9)] == [applied + 2, applied + 3, None]


def test_confirm_from_an_older_term_gets_stale_term() -> None:
    wire = Wire()
    wire.elect("a")
    b = wire["b"]
    b.received(wire.now, "a", b.core.links["a"], Confirm(b.core.term - 1, 1))
    wire.step("b")
    assert [frame.message for frame in wire.waiting(StaleTerm)] == [StaleTerm(b.core.term)]
