"""Pipelines of entries, forwarded writes and reads, whose depth follows the round-trip time."""

import pytest

from raftos.common.pipeline import ESTIMATE_VALID_S, MAX_BYTES, MAX_DEPTH, PipelineDepth
from raftos.consensus.raft.messages import Acknowledged, BarrierAsked, Confirm, Confirmed, Forwarded
from raftos.consensus.raft.proposals import MAX_BATCH_BYTES
from raftos.errors import NoQuorum
from tests.unit.consensus.wire import Wire, request


def distant(round_trip_s=0.02):
    """A cluster whose leader `a` and follower `b` have measured slow writes and reads."""
    wire = Wire()
    wire.elect("a")
    for start in (lambda name: wire.propose(name, "first"), wire.read):
        for name in "ab":
            start(name)
            while wire.frames:
                wire.now += round_trip_s / 2
                arriving, wire.frames = wire.frames, []
                for frame in arriving:
                    wire.give(frame)
    wire.pass_time(0.1)
    return wire


def test_depth_grows_with_the_round_trip_up_to_a_limit():
    limits = []
    for round_trip_s in (0.0005, 0.02, 5.0):
        depth = PipelineDepth(2)
        depth.record(0.0, round_trip_s)
        limits.append(depth.limit)
    assert limits == [2, 15, MAX_DEPTH]


def test_load_and_single_slow_responses_do_not_deepen_a_pipeline():
    depth = PipelineDepth(2)
    depth.record(0.0, 0.001)
    depth.record(1.0, 1.5)
    for second in range(2, 60):
        depth.record(second, second + 0.05, requests=100)
    assert depth.limit == 2


def test_depth_follows_a_change_of_distance_in_both_directions():
    depth = PipelineDepth(2)
    depth.record(0.0, 0.001)
    depth.record(ESTIMATE_VALID_S, ESTIMATE_VALID_S + 0.02)
    assert depth.limit == 15
    depth.record(3.0, 3.001, requests=100)
    assert depth.limit == 2


def test_distant_leader_appends_each_write_immediately():
    wire = distant()
    before = wire.members["a"].journal.last_index
    tokens = [wire.propose("a", str(number)) for number in range(10)]
    assert wire.members["a"].journal.last_index == before + 10
    wire.deliver()
    assert [wire.ended[token] for token in tokens] == [[request(str(number))] for number in range(10)]


def test_deep_pipeline_is_bounded_in_bytes():
    wire = distant()
    before = wire.members["a"].journal.last_index
    for _ in range(12):
        wire.propose("a", "x" * MAX_BATCH_BYTES)
    assert wire.members["a"].journal.last_index - before == MAX_BYTES // MAX_BATCH_BYTES


def test_distant_follower_forwards_each_write_and_read_immediately():
    wire = distant()
    tokens = [start for _ in range(10) for start in (wire.propose("b", "x"), wire.read("b"))]
    assert len(wire.waiting(Forwarded)) == len(wire.waiting(BarrierAsked)) == 10
    wire.deliver()
    assert all(isinstance(wire.ended[token], list | int) for token in tokens)


def test_confirmation_counts_for_earlier_rounds_and_never_for_later_ones():
    wire = distant()
    reads = [wire.read("a") for _ in range(5)]
    wire.deliver(lambda frame: isinstance(frame.message, Confirm) and frame.receiver == "b")
    wire.give(wire.waiting(Confirmed)[2])
    assert [read in wire.ended for read in reads] == [True, True, True, False, False]


def test_deposed_leader_serves_none_of_its_overlapping_rounds():
    wire = distant()
    wire.isolate("a")
    reads = [wire.read("a", within_s=3) for _ in range(5)]
    wire.pass_time(3.1)
    assert all(isinstance(wire.ended[read], NoQuorum) for read in reads)


def test_overlapping_requests_of_a_follower_survive_a_leader_change():
    wire = distant()
    tokens = [start for _ in range(8) for start in (wire.propose("b", "x"), wire.read("b"))]
    wire.crash("a")
    wire.until(lambda: all(token in wire.ended for token in tokens))
    assert all(isinstance(wire.ended[token], list | int) for token in tokens)


@pytest.mark.parametrize("entries", [3, MAX_DEPTH - 1])
def test_conflicting_pipeline_is_skipped_with_one_rejection(entries):
    wire = distant(0.08)
    for other in "bc":
        wire.unlink("a", other)
    for _ in range(entries):
        wire.propose("a", "lost", within_s=0.1)
    assert wire.members["a"].journal.last_index == wire["a"].core.commit_index + entries
    wire.until(lambda: wire.leaders() in (["b"], ["c"]))
    (leader,) = wire.leaders()
    for _ in range(entries + 2):
        wire.propose(leader, "kept")
        wire.deliver()
    # A new leader starts probing at the end of its own log.
    wire.transfer(leader, "b" if leader == "c" else "c")
    wire.pass_time(0.3)
    wire.delivered.clear()
    for other in "bc":
        wire.link("a", other)
    wire.until(lambda: wire.members["a"].requests == wire.members["b"].requests)
    responses = [each.message for each in wire.delivered if isinstance(each.message, Acknowledged)]
    assert len([each for each in responses if not each.success]) == 2  # Too short; then conflicting.
    assert request("lost") not in wire.members["a"].requests
