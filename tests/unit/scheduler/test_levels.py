"""Placement and delivery of tasks among agents of different feature levels."""

import msgspec

from raftos.levels import MIN_LEVEL
from raftos.rpc.agents import About, Attempt, Heartbeat
from raftos.scheduler.nodes import outdated_warnings
from raftos.state.domains.tasks import Show
from tests.unit.scheduler.planned import DOWN_AFTER_MS, explain


def sync(cluster, leader, level, now_s=0.0, held=()):
    about = About("a", version=f"level {level}", capacity={"cpu": 2000}, level=level)
    message = Heartbeat(agent="id", about=about, held=held)
    for command in [*leader.receive([message], "m", now_s), *leader.tick(now_s)]:
        cluster.ok(command)
    return leader.respond(message)


def test_node_below_the_floor_gets_no_task_and_is_named(cluster):
    leader = cluster.agents()
    sync(cluster, leader, MIN_LEVEL - 1)
    task = cluster.submit()
    assert cluster.round() == {}
    [(_, reason)] = explain(cluster.cache, cluster.now_ms + 2000)
    assert f"level {MIN_LEVEL}; upgrade a" in reason
    assert [each.node for each in outdated_warnings(cluster.cache.active.values())] == ["a"]
    sync(cluster, leader, MIN_LEVEL)
    assert cluster.round() == {"a": [task]}
    assert list(outdated_warnings(cluster.cache.active.values())) == []


def test_node_below_the_floor_keeps_what_it_runs_and_loses_what_it_has_not_received(cluster):
    leader = cluster.agents()
    sync(cluster, leader, MIN_LEVEL)
    running, undelivered = cluster.submit(), cluster.submit()
    cluster.round()
    for elapsed_ms in range(0, DOWN_AFTER_MS + 1000, 500):
        assert cluster.ask(Show(undelivered)).state == "running"
        told = sync(cluster, leader, MIN_LEVEL - 1, now_s=elapsed_ms / 1000, held=(Attempt(running, 1),))
        assert told.assigned == ()
        assert told.stop == ()
    assert [cluster.ask(Show(task)).state for task in (running, undelivered)] == ["running", "pending"]


def test_restarted_agent_keeps_its_address_until_it_reports_one(cluster):
    leader, restarted = cluster.agents(), About("a", version="0.3.0")
    registered = msgspec.structs.replace(restarted, level=4, address="127.0.0.1")
    cluster.do(*leader.receive([Heartbeat(agent="id", about=registered)], "m", 0.0))
    assert leader.receive([Heartbeat(agent="id", about=restarted)], "m", 1.0) == []
    [upgraded] = leader.receive([Heartbeat(agent="id", about=About("a", version="0.4.0"))], "m", 2.0)
    assert upgraded.address == "127.0.0.1"
    assert upgraded.level == msgspec.UNSET
