"""Placement and delivery of tasks among agents of different feature levels."""

import msgspec

from raftos.rpc.agents import About, Attempt, Heartbeat
from raftos.state.domains.tasks import Show, Spec
from raftos.state.domains.tasks.types import SetDefaults
from tests.unit.scheduler.planned import DOWN_AFTER_MS, TRUE, explain

NEEDS_LEVEL_3 = Spec(("true",), output_limit_bytes=1 << 30)


def sync(cluster, leader, level=msgspec.UNSET, now_s=0.0, held=()):
    about = About("a", version="0.2.0" if level == 3 else "0.1.0", capacity={"cpu": 2000}, level=level)
    message = Heartbeat(agent="id", about=about, held=held)
    for command in [*leader.receive([message], "m", now_s), *leader.tick(now_s)]:
        cluster.ok(command)
    return leader.respond(message)


def test_task_waits_for_an_upgrade_without_blocking_others(cluster):
    leader = cluster.agents()
    sync(cluster, leader)
    new, plain = cluster.submit(NEEDS_LEVEL_3), cluster.submit()
    assert cluster.round() == {"a": [plain]}
    [(_, reason)] = explain(cluster.cache, cluster.now_ms + 2000)
    assert "level 3; upgrade a" in reason
    sync(cluster, leader, 3)
    assert cluster.round() == {"a": [new]}


def test_hint_is_sent_only_to_agents_that_know_it(cluster):
    leader = cluster.agents()
    sync(cluster, leader)
    cluster.submit(Spec(("true",), large_output=True))
    cluster.round()
    assert sync(cluster, leader).assigned[0].spec == TRUE
    assert sync(cluster, leader, 3).assigned[0].spec.large_output


def test_downgraded_agent_keeps_what_it_runs_and_loses_what_it_cannot_decode(cluster):
    leader = cluster.agents()
    sync(cluster, leader, 3)
    running, undelivered = cluster.submit(NEEDS_LEVEL_3), cluster.submit(NEEDS_LEVEL_3)
    cluster.round()
    for elapsed_ms in range(0, DOWN_AFTER_MS + 1000, 500):
        assert cluster.ask(Show(undelivered)).state == "running"
        told = sync(cluster, leader, now_s=elapsed_ms / 1000, held=(Attempt(running, 1),))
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


def test_only_an_explicit_pause_excludes_older_agents(cluster):
    leader = cluster.agents()
    sync(cluster, leader, 5)
    cluster.ok(SetDefaults("pause"))
    _, *others = (cluster.submit(Spec(("true",), on_disconnect=each)) for each in ("pause", None, "stop"))
    assert cluster.round() == {"a": others}
    assert [each.spec for each in sync(cluster, leader, 5).assigned] == [TRUE, TRUE]
    assert [each.spec.on_disconnect for each in sync(cluster, leader, 6).assigned] == ["pause", "stop"]
