"""The leader's periodic work does not grow with stored objects that do not change."""

import asyncio

import pytest

from raftos.api.routes import metrics as metrics_route
from raftos.member.health import alarms
from raftos.member.health.shared_uids import shared_uid_alarms
from raftos.rpc.agents import Heartbeat
from raftos.scheduler import loading, loop, metrics
from raftos.scheduler.cache import SchedulerCache
from raftos.scheduler.triggers.planner import TriggerPlanner
from raftos.state import events
from raftos.state.domains import access, agents, audit, kv, sessions, tasks, triggers
from raftos.state.domains.access import Origin
from raftos.state.domains.agents import domain as agent_domain
from raftos.state.domains.sessions import queries as session_queries
from raftos.state.domains.table import DOMAINS
from raftos.state.domains.tasks import expiry
from tests.unit.api.harness import run
from tests.unit.scheduler.loop_harness import fake_agents, submitted
from tests.unit.scheduler.planned import TRUE
from tests.waiting import until

ADMIN = Origin("cluster")


def sqlite_steps(cluster, read):
    def count(db):
        steps = []
        read(db)
        db.set_progress_handler(lambda: steps.append(1), 1)
        read(db)
        db.set_progress_handler(None, 0)
        return len(steps)

    return cluster.read(count)


def calls_of(monkeypatch, owner, name):
    calls, function = [], getattr(owner, name)
    monkeypatch.setattr(owner, name, lambda *given: calls.append(given) or function(*given))
    return calls


def add_dependency(cluster, _number):
    cluster.submit(after=(cluster.submit(),))


def add_settled_dependency(cluster, number):
    first = cluster.submit(key=f"first-{number}")
    cluster.submit(after=(first,), key=f"second-{number}")
    cluster.ok(tasks.Cancel(first))
    while due := cluster.due():
        cluster.do(*due)


def add_audit_entries(cluster, _number):
    for _ in range(3):
        cluster.ok(audit.Note((audit.Noted("ann", "", "kv.put", "key", "ok"),) * 100))


def add_trigger(cluster, number):
    source = triggers.TriggerSource(event="files", prefix=f"/{number}/")
    cluster.ok(triggers.PutTrigger(f"t{number}", TRUE, source, origin=ADMIN))


@pytest.mark.parametrize("add", [add_dependency, add_settled_dependency, add_audit_entries, add_trigger])
def test_planners_read_no_more_with_twice_as_many(cluster, monkeypatch, add):
    monkeypatch.setattr(expiry, "KEEP_TASKS", 0)
    planner, steps = TriggerPlanner(1), []

    def plan(db):
        planner.plan(db, cluster.now_ms, (), 0)
        return [each.due(db, cluster.now_ms + expiry.LEAST_MS + 1) for each in DOMAINS if each.due]

    for numbers in (range(5), range(5, 10)):
        for number in numbers:
            add(cluster, number)
        steps.append(sqlite_steps(cluster, plan))
    assert steps[1] <= steps[0]


@pytest.mark.parametrize("writes", [0, events.SWEEP_INDEXES + 2])
def test_trigger_planner_follows_changes_even_if_their_events_expired(cluster, monkeypatch, writes):
    monkeypatch.setattr(events, "KEEP_REVISIONS", 1)
    planner = TriggerPlanner(1)
    add_trigger(cluster, 0)
    cluster.read(lambda db: planner.plan(db, cluster.now_ms, (), 0))
    add_trigger(cluster, 1)
    cluster.ok(triggers.RemoveTrigger("t0", ADMIN))
    for _ in range(writes):
        cluster.ok(kv.Put("key", b""))
    cluster.read(lambda db: planner.plan(db, cluster.now_ms, (), 0))
    assert [each.name for each in planner.triggers] == ["t1"]


def test_offline_node_is_not_visited_until_it_returns(cluster, monkeypatch):
    cluster.ok(access.PutUser("ann", "user"))
    cluster.submit(origin=access.Origin("user:ann"))
    cluster.node("n1")
    tracker = cluster.agents()
    for tick in range(40):
        for command in tracker.tick(tick / 5):
            cluster.ok(command)
    visits = calls_of(monkeypatch, tracker, "heartbeat_age_ms"), calls_of(monkeypatch, agent_domain, "_agent")
    tracker.tick(8)
    cluster.read(shared_uid_alarms)
    assert visits == ([], [])
    tracker.receive([Heartbeat(agent="id-n1")], "m1", 8)
    assert tracker.tick(8) == [agents.Mark(1, "n1", "alive")]


def test_new_leader_loads_nodes_in_steps(cluster, monkeypatch):
    monkeypatch.setattr(loading, "LOADED_AGENTS", 2)
    for name in "abc":
        cluster.node(name)
    cache, placed = cluster.new_cache(), cluster.read(loading.read_placed)
    assert [len(cache.nodes) for _ in loading.load_placed(cache, placed, 0)] == [2, 3]


def open_session(cluster):
    capacity = {"cpu": 2_000, "memory": 1 << 40}
    cluster.ok(
        agents.Register(1, "id", "n1", capacity=capacity, labels={"tmux": "yes"}, level=cluster.machine.level)
    )
    return cluster.ok(sessions.OpenSession(duration_ms=600_000, unenforced=True, origin=ADMIN))["id"]


def test_opening_a_session_decodes_only_matching_nodes(cluster, monkeypatch):
    cluster.node("a")
    decoded = calls_of(monkeypatch, agent_domain, "_agent")
    open_session(cluster)
    assert {name for _, name, *_ in decoded} == {"n1"}


def test_session_is_not_loaded_before_it_is_due(cluster, monkeypatch):
    session = open_session(cluster)
    cluster.ok(tasks.Assign(1, (tasks.Assignment("n1", (tasks.task_of(session),), start=True),)))
    loads = calls_of(monkeypatch, session_queries, "load")
    cluster.due()
    assert not loads
    assert sessions.ExpireSession(session) in cluster.due(cluster.now_ms + 600_000)


def test_metrics_count_tasks_without_visiting_submissions(cluster, monkeypatch):
    def counts():
        with monkeypatch.context() as patch:
            patch.delattr(cluster.cache, "queues")
            found = {each.name: each.samples for each in metrics.task_metrics(cluster.cache, cluster.now_ms)}
        return found["raftos_tasks"][0].value, found["raftos_sessions"][0].value

    session, array = open_session(cluster), cluster.submit(count=30)
    assert counts() == (31, 1)
    cluster.do(tasks.Cancel(session), tasks.Cancel(f"{array}.30"))
    placed = len(cluster.round()["n1"])
    assert counts() == (29 - placed, 0)
    cluster.change_leader()
    assert counts() == (29 - placed, 0)
    cluster.ok(tasks.Cancel(array))
    assert counts() == (0, 0)


def test_reasons_are_committed_in_small_entries(tmp_path, monkeypatch):
    monkeypatch.setattr(loop, "REASONS_PER_ENTRY", 2)
    noted = calls_of(monkeypatch, SchedulerCache, "note_explained")

    async def scenario(api):
        for _ in range(5):
            await submitted(api, tasks.Submit(TRUE))
        async with fake_agents(api):
            await until(lambda: sum(len(reasons) for _, reasons in noted) == 5)
        assert max(len(reasons) for _, reasons in noted) == 2

    run(tmp_path, scenario)


def test_event_loop_runs_between_slices_of_metrics(tmp_path, monkeypatch):
    monkeypatch.setattr(metrics_route, "SLICE_SAMPLES", 3)
    formatted = calls_of(monkeypatch, metrics_route, "generate_latest")

    async def scenario(api):
        scrape = asyncio.create_task(api.get("/metrics"))
        await until(lambda: formatted)
        early = len(formatted)
        lines = (await scrape).body.splitlines()
        assert early < sum(line.startswith(b"# TYPE") for line in lines) < len(formatted)
        assert len(lines) == len(set(lines))
        assert sum(line.startswith(b"raftos_alarm{") for line in lines) == len(alarms.NAMES)

    run(tmp_path, scenario)
