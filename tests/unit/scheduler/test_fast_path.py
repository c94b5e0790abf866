"""Tasks that are assigned in the entry that submits them, with the real scheduler and state."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from raftos.levels import LEVEL
from raftos.scheduler.loop import Scheduler
from raftos.state.command import RequestIds, encode_request
from raftos.state.domains import agents, quota
from raftos.state.domains.access import AttachPolicy, Origin, PolicyLimits, PutUser, SetLimits, SetPolicy
from raftos.state.domains.tasks import RUNNING, Retry, Spec, Submit
from raftos.state.tally import DEFAULTS, SCHEDULING, Tally
from tests.unit.api.harness import Api
from tests.waiting import until

TRUE = Spec(("true",))
ONE, ANNS = Submit(TRUE), Submit(TRUE, origin=Origin("user:ann"))


class Leader:
    """Its methods never yield, so no planning round runs between them."""

    def __init__(self, api):
        self.api, self.ids = api, RequestIds()

    def encode(self, *commands):
        now_ms = self.api.consensus.cluster_time_ms()
        return [encode_request(self.ids.mint(now_ms), each) for each in commands]

    def commit(self, *commands, encoded=()):
        self.api.cluster.commit([*encoded, *self.encode(*commands)], self.api.consensus.cluster_time_ms())
        return self.running()

    def append(self, *commands):
        """Build an entry that stays in flight for three commits."""
        return self.api.consensus.extend_entry(
            self.api.member.machine.applied_index + 3, self.encode(*commands)
        )

    def running(self):
        query = "SELECT node FROM tasks WHERE state = ? ORDER BY node"
        return self.api.member.read_now(lambda db: [node for (node,) in db.execute(query, (RUNNING,))])


@asynccontextmanager
async def leading(folder):
    async with Api(folder) as api:
        scheduler, leader = Scheduler(api.member, lambda: None), Leader(api)
        scheduler.start()
        api.cluster.elect(api.cluster.leader_id)
        await until(lambda: scheduler._current.may_place)
        term = api.consensus.status().term
        for name, labels in (("a", {}), ("b", {"isolated": "yes"})):
            leader.commit(
                agents.Register(term, name, name, capacity={"cpu": 2000}, labels=labels, level=LEVEL)
            )
        leader.commit(
            SetPolicy("lab", write=("tasks",)), PutUser("ann", "user"), AttachPolicy("lab", "user:ann")
        )
        try:
            yield leader
        finally:
            await scheduler.stop()


async def test_one_entry_submits_and_starts_tasks_on_the_least_used_nodes(tmp_path):
    async with leading(tmp_path) as leader:
        assert leader.commit(ANNS) == ["b"]
        assert leader.commit(ONE) == ["a", "b"]
        assert leader.commit(ONE, ONE) == ["a", "a", "b", "b"]
        assert len(leader.commit(ONE)) == 4


@pytest.mark.parametrize(
    "commands",
    [
        [ONE] * 5,
        [ONE, Submit(TRUE, count=1)],
        [Submit(Spec(("true",), ports=("http",)))],
        [Submit(Spec(("true",), secrets={"KEY": "key"}))],
        [Retry("1"), ONE],
        [agents.Drain("a"), ONE],
        [quota.Set(SCHEDULING, 0), ONE],
        [SetLimits("lab", PolicyLimits(cpu=1000)), ANNS, ANNS],
    ],
)
async def test_other_entries_are_left_to_a_planning_round(tmp_path, monkeypatch, commands):
    monkeypatch.setitem(DEFAULTS, SCHEDULING, Tally(1))  # As in a restored state.
    async with leading(tmp_path) as leader:
        assert leader.commit(*commands) == []


@pytest.mark.parametrize("step", [Leader.commit, Leader.append])
async def test_no_task_overtakes_one_that_waits(tmp_path, step):
    async with leading(tmp_path) as leader:
        step(leader, Submit(TRUE, count=4))
        assert leader.commit(ONE) == []


@pytest.mark.parametrize("in_flight", [[ONE] * 4, [ANNS]], ids=["capacity", "limit"])
async def test_tasks_in_flight_count_until_their_entry_is_applied(tmp_path, in_flight):
    async with leading(tmp_path) as leader:
        leader.commit(SetLimits("lab", PolicyLimits(cpu=1000)))
        assert leader.append(*in_flight)
        assert leader.commit(ANNS) == []
        for _ in range(50):
            await asyncio.sleep(0)
        assert leader.running() == []
        for name in ("bob", "eve"):
            leader.commit(PutUser(name, "user"))
        await until(lambda: leader.running() == ["b"])


async def test_retried_submission_starts_nothing(tmp_path):
    async with leading(tmp_path) as leader:
        request = leader.encode(ONE)
        assert leader.commit(encoded=request) == ["a"]
        assert leader.commit(encoded=request) == ["a"]
        assert leader.commit(ANNS, encoded=request) == ["a"]
        await until(lambda: leader.running() == ["a", "b"])
        assert not leader.api.member.machine.faults
