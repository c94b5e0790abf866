"""Leadership transfer between real replicas, on the simulated network with virtual time."""

from __future__ import annotations

from pathlib import Path

from raftos.errors import RaftosError
from tests.simulation.world import World

ELECTED_S = 5.0
TRANSFER_S = 3.0


def transfer(world: World, source: str, target: str) -> object:
    """Transfer leadership from `source` to `target`, and return the new leader's id or the error."""
    results: list[object] = []
    token = object()
    world.turns.calls[token] = results.append
    node = world.nodes[source]
    node.replica.transfer(world.now, token, target, world.now + TRANSFER_S)
    node.kick()
    world.run_until(lambda: bool(results), ELECTED_S, "the end of the transfer")
    return results[0]


def test_heartbeat_after_timeout_now_does_not_cancel_the_transfer(tmp_path: Path) -> None:
    """`TimeoutNow` and the leader's next heartbeat often arrive together."""
    world = World(1, tmp_path)
    try:
        world.run_until(lambda: world.leader() is not None, ELECTED_S, "an election")
        world.run(1.0)
        for _ in range(40):
            source = world.leader()
            assert source is not None
            target = next(name for name in world.names if name != source)
            result = transfer(world, source, target)
            assert not isinstance(result, RaftosError), result
            assert result == target
            world.run(world.random.random())
    finally:
        world.stop()


def test_transfer_to_the_current_leader_succeeds_immediately(tmp_path: Path) -> None:
    world = World(1, tmp_path)
    try:
        world.run_until(lambda: world.leader() is not None, ELECTED_S, "an election")
        leader = world.leader()
        assert leader is not None
        assert transfer(world, leader, leader) == leader
        assert world.leader() == leader
    finally:
        world.stop()


def test_deposed_leader_does_not_report_itself_as_the_new_leader(tmp_path: Path) -> None:
    """After stepping down, the member does not know the leader until its successor contacts it."""
    world = World(1, tmp_path)
    try:
        world.run_until(lambda: world.leader() is not None, ELECTED_S, "an election")
        source = world.leader()
        assert source is not None
        results: list[object] = []
        token = object()
        world.turns.calls[token] = results.append
        node = world.nodes[source]
        node.replica.transfer(world.now, token, None, world.now + TRANSFER_S)
        node.replica.core.engine.observe_term(world.now, node.replica.core.term + 1)
        node.replica.tick(world.now)
        world.turns.take(node)
        assert source not in results
        world.run_until(lambda: bool(results), ELECTED_S, "the end of the transfer")
    finally:
        world.stop()
