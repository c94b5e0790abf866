"""Tasks from submission to completion, with the real scheduler, relay and state, and fake agents."""

from __future__ import annotations

import asyncio
import re
import time
from pathlib import Path

from raftos.member.agents import agent_relay
from raftos.rpc.agents import About, AgentCall, Ended, Heartbeat, HeartbeatResponse
from raftos.rpc.base import HOLDER
from raftos.state.domains import agents, services, tasks
from raftos.state.domains.agents.domain import find_agent
from tests.unit.api.harness import Api, advancing, run
from tests.unit.scheduler.loop_harness import fake_agents, keep_running, state_of, submitted
from tests.waiting import until


def agent(api: Api, name: str) -> agents.Agent:
    known = api.member.read_now(lambda db: find_agent(db, name))
    assert known is not None
    return known


def test_tasks_run_once_each_and_spread_over_nodes(tmp_path: Path) -> None:

    async def scenario(api: Api) -> None:
        async with fake_agents(api, "a1", "a2") as actors:
            name = (await submitted(api, tasks.Submit(tasks.Spec(("true",)), count=50)))["id"]
            await until(lambda: state_of(api, name).state == "succeeded")
            ran = [key for actor in actors for key in actor.ran]
            assert len(ran) == len(set(ran)) == 50
            assert all(len(actor.ran) > 10 for actor in actors)

    run(tmp_path, scenario, names=["n1", "n2"])


def test_tasks_of_a_silent_node_run_elsewhere(tmp_path: Path) -> None:
    """The task is requeued only after `down_after_ms`, and the returning node is told to stop it."""

    async def scenario(api: Api) -> None:
        async with fake_agents(api, "a1", act=keep_running) as [first]:
            name = (await submitted(api, tasks.Submit(tasks.Spec(("true",)))))["id"]
            await until(lambda: bool(first.ran))
            first.is_silent = True
            silent_s = time.monotonic()
            async with fake_agents(api, "a2", beside=True) as [second]:
                await until(lambda: state_of(api, name).state == "succeeded")
                assert time.monotonic() - silent_s > api.member.config.down_after_ms / 1000
                assert list(second.ran) == [(name, 2)]
                assert [each.state for each in state_of(api, name).attempts] == ["lost", "succeeded"]
                assert agent(api, "a1").state == "down"
                first.is_silent = False
                await until(lambda: not first.held and agent(api, "a1").state == "alive")

    run(tmp_path, scenario)


def test_a_cancelled_task_is_stopped_where_it_runs(tmp_path: Path) -> None:
    """The stop order reaches the node during its long poll."""

    async def scenario(api: Api) -> None:
        async with fake_agents(api, "a1", act=keep_running) as [actor]:
            name = (await submitted(api, tasks.Submit(tasks.Spec(("true",)))))["id"]
            await until(lambda: bool(actor.ran))
            await submitted(api, tasks.Cancel(name))
            await until(lambda: state_of(api, name).state == "cancelled")
            await until(lambda: not actor.held)

    run(tmp_path, scenario)


def test_scheduling_continues_after_a_leader_change(tmp_path: Path) -> None:
    """Running attempts continue, and pending tasks are placed."""

    async def scenario(api: Api) -> None:
        async with fake_agents(api, "a1", act=keep_running) as [actor]:
            name = (await submitted(api, tasks.Submit(tasks.Spec(("true",)), count=3)))["id"]
            await until(lambda: len(actor.ran) == 2)
            api.cluster.elect("id-n2")
            await asyncio.sleep(0.3)
            actor.end_all()
            await until(lambda: len(actor.ran) == 3)
            actor.end_all()
            await until(lambda: state_of(api, name).state == "succeeded")
            assert [attempt for _, attempt in actor.ran] == [1, 1, 1]

    run(tmp_path, scenario, names=["n1", "n2"])


def test_unplaceable_task_reports_the_closest_node(tmp_path: Path) -> None:
    """The task runs as soon as a large enough node joins."""

    async def scenario(api: Api) -> None:
        async with fake_agents(api, "a1"):
            name = (await submitted(api, tasks.Submit(tasks.Spec(("true",), needs={"cpu": 64_000}))))["id"]
            await until(lambda: state_of(api, name).waits_for == "64 cores; a1 is closest with 2 cores")
            async with fake_agents(api, "a2", beside=True, cores=64):
                await until(lambda: state_of(api, name).state == "succeeded")

    run(tmp_path, scenario)


def test_calls_wait_for_the_agents_next_heartbeat(tmp_path, monkeypatch):
    monkeypatch.setattr(agent_relay, "CALL_EXPIRY_S", 60)
    monkeypatch.setattr(agent_relay, "INTERACTIVE_S", 60)
    calls = tuple(AgentCall(str(n), "processes", b"", "") for n in range(agent_relay.MAX_QUEUED_CALLS + 1))

    async def scenario(api):
        async with fake_agents(api):
            relay = api.member.agent_relay
            relay.notify([("a", HeartbeatResponse(errands=(calls[0], *calls)))])
            for expected in (calls[:-1], ()):
                assert (
                    await relay.sync(Heartbeat(agent="a"), HOLDER, time.monotonic() + 30)
                ).errands == expected

    run(tmp_path, scenario)


def test_only_the_heartbeat_after_an_end_skips_batching(tmp_path, monkeypatch):
    delays_s = {}
    batch_delay_s = agent_relay.PendingHeartbeat.batch_delay_s
    monkeypatch.setattr(
        agent_relay.PendingHeartbeat,
        "batch_delay_s",
        lambda self: delays_s.setdefault(self, batch_delay_s(self)),
    )

    async def scenario(api):
        async with fake_agents(api):
            for ends in ((), (Ended("1", 1, 0),), (), ()):
                heartbeat = Heartbeat(agent="a", wait_ms=1, ends=ends)
                await api.member.agent_relay.sync(heartbeat, HOLDER, time.monotonic() + 30)

    run(tmp_path, scenario)
    assert list(delays_s.values()) == [agent_relay.BATCH_DELAY_S, 0, 0, agent_relay.BATCH_DELAY_S]


def test_copy_gets_no_call_of_its_original(tmp_path: Path) -> None:

    async def scenario(api: Api) -> None:
        relay, call = api.member.agent_relay, AgentCall("1", "exec", b"", "")

        def beat(holder):
            return relay.sync(
                Heartbeat(agent="a", about=About("a"), holder=holder), HOLDER, time.monotonic() + 9
            )

        async with fake_agents(api):
            await beat("original")
            relay.notify([("a", HeartbeatResponse(errands=(call,)))])
            assert [(await beat(each)).errands for each in ("copy", "original")] == [(), (call,)]

    run(tmp_path, scenario)


def test_departed_agents_leave_the_lists_and_later_lose_their_tokens(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("raftos.scheduler.loop.EXPIRE_S", 0)
    advance = advancing(monkeypatch)

    async def scenario(api: Api) -> None:
        async def listed(*expected: str) -> None:
            for _ in range(100):
                nodes = (await api.get("/v1/status")).json["nodes"]
                if (names := [each["name"] for each in nodes if each["role"] == "agent"]) == list(expected):
                    break
                await asyncio.sleep(0.1)
            assert names == list(expected)
            metrics = (await api.get("/metrics")).body.decode()
            assert sorted(re.findall(r'raftos_agent_up{node="(.*)"}', metrics)) == names

        def valid() -> set[str]:
            return {name for name, token in tokens.items() if api.member.credentials.identify(token)}

        everyone = ("crashed", "drained", "left", "removed")
        tokens = {n: (await api.post("/v1/agents/enroll", {"id": n})).json["token"] for n in everyone}
        async with fake_agents(api):
            async with fake_agents(api, "stores", act=keep_running, beside=True) as [stores]:
                await submitted(api, services.PutService("db", tasks.Spec(("db",)), volumes={"data": ""}))
                await until(lambda: bool(stores.ran))
                await api.post("/v1/services/remove", {"name": "db"})
                await until(lambda: not stores.held)
            ids = {"stores": agent(api, "stores").id}
            for name in (*everyone, "stores"):
                labels = {} if name == "crashed" else {agents.SHUTTING_DOWN: "yes"}
                sync = Heartbeat(agent=ids.get(name, name), about=About(name, labels=labels))
                await api.member.agent_relay.sync(sync, HOLDER, time.monotonic() + 9)
            await submitted(api, agents.Drain("drained"))
            await asyncio.sleep(4)
            await until(lambda: all(agent(api, name).state == "down" for name in (*everyone, "stores")))
            await listed(*everyone, "stores")
            advance(days=0.05)
            await listed("crashed", "drained", "stores")
            assert (await api.post("/v1/agents/forget", {"name": "removed"})).status == 200
            advance(days=89)
            await listed("drained", "stores")
            assert valid() == {"crashed", "drained", "left"}
            advance(days=1)
            await until(lambda: valid() == {"drained"})
            await listed("drained", "stores")
            assert api.machine.tallies[agents.AGENTS] == 2

    run(tmp_path, scenario)
