"""A dead session does not keep its node's name from a successor, as after a restore."""

import pytest

from raftos.rpc.agents import About, Heartbeat
from raftos.state.domains.sessions import OpenSession, ShowSession
from tests.unit.scheduler.team import ANN

OLD = Heartbeat(agent="id-n1")
NEW = Heartbeat(agent="new", about=About("n1", "", "", {"cpu": 1000}, {}))


@pytest.mark.parametrize(
    ("heartbeats", "seconds", "state", "agent"),
    [
        ([NEW], 60, "closed", NEW),
        ([NEW], 20, "running", OLD),
        ([OLD, NEW], 60, "running", OLD),
        ([], 60, "running", OLD),
    ],
)
def test_session_ends_only_if_its_node_was_replaced(team, cluster, heartbeats, seconds, state, agent):
    team.node(labels=["tmux"], memory=8 << 30)
    session = cluster.ok(OpenSession(unenforced=True, origin=ANN))["id"]
    team.settle()
    tracker = cluster.agents()
    for step in range(2 * seconds):
        cluster.do(*tracker.receive(heartbeats, "m1", step / 2), *tracker.tick(step / 2))
    assert cluster.ask(ShowSession(session)).state == state
    assert cluster.cache.nodes["n1"].agent.id == agent.agent
