"""Elections and leadership with slow disks, on scripted replicas and in the seeded simulation."""

from contextlib import contextmanager

import pytest
from msgspec.structs import replace

from raftos.consensus.raft.messages import PreVote, PreVoteAnswer, VoteGranted, VoteRequest
from tests.simulation.plan import Plan
from tests.simulation.run import circumstances
from tests.simulation.workload import Client
from tests.simulation.world import World
from tests.unit.consensus.wire import Wire

RUNS = [(0, 3), *(pytest.param(seed, 3 + 2 * (seed % 2), marks=pytest.mark.nightly) for seed in range(1, 16))]


def hung_leader():
    wire = Wire()
    wire.elect("a")
    wire.members["a"].disk_stuck = True
    wire.propose("a", "x")
    wire.deliver()
    return wire


@pytest.mark.parametrize("others", ["b", "bc"])
def test_leader_stays_if_other_disks_stall_just_after_its_own(others):
    wire = hung_leader()
    for name in others:
        wire.members[name].disk_stuck = True
    wire.pass_time(5)
    read = wire.read("a")
    wire.deliver()
    assert wire.ended[read] == wire["a"].core.commit_index
    assert [wire[name].core.term for name in "abc"] == [1, 1, 1]


def test_hung_leader_notices_the_loss_of_its_quorum():
    wire = hung_leader()
    wire.isolate("a")
    wire.pass_time(1.2)
    assert "a" not in wire.leaders()


@pytest.mark.parametrize(("unfit", "fit"), ["bc", "cb"])
def test_hung_leader_passes_over_a_voter_that_cannot_lead(unfit, fit):
    wire = hung_leader()
    wire[unfit].set_trouble(wire.now, "corrupt")
    wire.until(lambda: wire.leaders() == [fit])


def test_member_that_syncs_its_vote_grants_no_pre_vote():
    wire = Wire()
    wire.members["b"].disk_stuck = True
    for peer, message in (("a", VoteRequest(1, 1, 0)), ("c", PreVote(2, 1, 0, False, 1))):
        wire["b"].received(wire.now, peer, wire["b"].core.links[peer], message)
    wire.repair_disk("b")
    assert [frame.message.granted for frame in wire.waiting(PreVoteAnswer)] == [False]


def test_vote_request_is_repeated_on_a_new_link_once_the_vote_is_durable():
    wire = Wire(2)
    wire.members["a"].disk_stuck = True
    wire["a"].elections._election_deadline = wire.now
    wire.tick("a")
    wire.deliver()
    wire.pass_time(2)
    wire.unlink("a", "b")
    wire.link("a", "b")
    assert not wire.waiting(VoteRequest)
    wire.repair_disk("a")
    wire.deliver()
    assert wire.leaders() == ["a"]
    assert wire["a"].core.term == 1


def election_with_a_lost_vote():
    """Member b has voted for a, but its response was lost with their link."""
    wire = Wire(2)
    wire["a"].elections._election_deadline = wire.now
    wire.tick("a")
    wire.deliver(lambda frame: not isinstance(frame.message, VoteGranted))
    assert wire.waiting(VoteGranted)
    wire.unlink("a", "b")
    return wire


def test_vote_is_granted_again_on_a_new_link():
    wire = election_with_a_lost_vote()
    wire.link("a", "b")
    wire.deliver()
    assert wire.leaders() == ["a"]
    assert wire["a"].core.term == 1


@pytest.mark.parametrize("change", [{"term": 0}, {"last_index": 0, "last_term": 0}])
def test_vote_is_not_repeated_for_an_older_term_or_log(change):
    wire = election_with_a_lost_vote()
    wire.link("a", "b")
    (frame,) = wire.waiting(VoteRequest)
    wire["b"].received(wire.now, "a", frame.generation, replace(frame.message, **change))
    wire.step("b")
    assert not wire.waiting(VoteGranted)


def test_repeated_vote_waits_for_the_disk():
    wire = Wire(2)
    wire["a"].elections._election_deadline = wire.now
    wire.tick("a")
    wire.members["b"].disk_stuck = True
    wire.deliver()
    wire.unlink("a", "b")
    wire.link("a", "b")
    wire.deliver()
    assert wire.leaders() == []
    wire.repair_disk("b")
    wire.deliver()
    assert wire.leaders() == ["a"]
    assert wire["a"].core.term == 1


@contextmanager
def simulated(seed, members, folder):
    plan = Plan(members=members)
    world = World(seed, folder, plan=plan)
    try:
        with circumstances(plan, world.care):
            yield world
    finally:
        world.stop()


def elect(world, limit_s):
    """Wait until a leader has committed in its term, and return its core."""
    world.run_until(world.leader, limit_s, "an election")
    core = world.nodes[world.leader()].replica.core
    world.run_until(lambda: core.journal.term_at(core.commit_index) == core.term, limit_s, "a commit")
    return core


@pytest.mark.parametrize("sync_s", [0.4, 0.7, 2.0])
@pytest.mark.parametrize(("seed", "members"), RUNS)
def test_slow_cluster_elects_a_leader_and_keeps_it(tmp_path, seed, members, sync_s):
    with simulated(seed, members, tmp_path) as world:
        world.disks.slow |= {name: sync_s * world.random.uniform(0.8, 1.2) for name in world.names}
        for number in range(2):
            core = elect(world, 2 + 7 * sync_s)
            if not number:  # The first stamp, from which the history would take this, is applied late.
                time_ms = world.nodes[core.member_id].replica.cluster_time_ms(world.now)
                world.history.clock_offset_ms = time_ms - 1000 * world.now
            term, committed = core.term, core.commit_index
            Client(world, f"c{number}", pace_s=0.3, reads=0).go()
            world.run(6)
            assert core.is_leader is True
            assert core.term == term
            assert core.commit_index > committed
            world.lives.crash(core.member_id)


@pytest.mark.parametrize("sync_s", [0.3, 1000.0])
@pytest.mark.parametrize(("seed", "members"), RUNS)
def test_slow_leader_is_replaced_once(tmp_path, seed, members, sync_s):
    with simulated(seed, members, tmp_path) as world:
        old = elect(world, 5)
        term = old.term
        world.disks.slow[old.member_id] = sync_s
        Client(world, "c", pace_s=0.2).go()
        world.run(8)
        assert old.is_leader is False
        assert elect(world, 1).term == term + 1


def test_slow_leader_is_replaced_despite_jitter_on_the_followers(tmp_path):
    with simulated(0, 3, tmp_path) as world:
        old = elect(world, 5)
        Client(world, "c", pace_s=0.05, reads=0).go()
        for others_s, duration_s in [(0.001, 1.0), (0.06, 0.2), (0.09, 0.2)] * 4:
            world.disks.slow = {**dict.fromkeys(world.names, others_s), old.member_id: 0.35}
            world.run(duration_s)
        assert not old.is_leader


def test_slowness_that_follows_the_leader_does_not_keep_moving_it(tmp_path):
    with simulated(0, 3, tmp_path) as world:
        term = elect(world, 5).term
        Client(world, "c", pace_s=0.3, reads=0).go()
        for _ in range(55):
            world.disks.slow = {world.leader(): 0.3}
            world.run(1)
        assert term < elect(world, 5).term <= term + 3
