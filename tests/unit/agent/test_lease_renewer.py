"""The lease renewer, between a scripted supervisor and a scripted cluster, on a clock that the test sets."""

import asyncio
import json

import msgspec
import pytest

from raftos.agent import lease_renewer
from raftos.agent.attempts import Allocation
from raftos.agent.exec import EXEC_PREFIX
from raftos.agent.lease_renewer import LeaseRenewer, RenewerConfig
from raftos.agent.supervisor_client import DaemonStatus, End, Ended, Running
from raftos.client.contexts import Target
from raftos.errors import Unreachable
from raftos.rpc.agents import Attempt, Heartbeat, HeartbeatResponse, Stop

LEASE = HeartbeatResponse(lease_ms=4_000)
DOWN, UP = DaemonStatus(away=True), DaemonStatus(away=False)


class Script:
    """The clock starts at 100 s, and each response takes 1 s."""

    def __init__(self):
        self.now_s, self.heartbeats, self.messages = 100.0, [], []
        self._responses = []
        self.has_probed = False

    async def play(self, events, *responses):
        """Run a renewer until it has had the time to use all responses."""
        self._responses, reader = list(responses), asyncio.StreamReader()
        reader.feed_data(msgspec.json.Encoder().encode_lines(events))
        running = asyncio.create_task(LeaseRenewer(RenewerConfig("a", Target((), "")), reader, self).run())
        for _ in range(200):  # Nothing waits for real time, so loop iterations measure progress.
            await asyncio.sleep(0)
        reader.feed_eof()
        await running

    @property
    def leases(self):
        return [each["runs"] for each in self.messages if each["do"] == "cover" and each["runs"]]

    async def ask(self, _verb, heartbeat):
        self.heartbeats.append(heartbeat)
        self.now_s += 1
        if response := self._responses and self._responses.pop(0):
            return response
        raise Unreachable("partitioned")

    async def find_majority(self):
        self.has_probed = True

    def write(self, lines):
        self.messages += map(json.loads, lines.splitlines())

    def close(self):
        return asyncio.gather()  # The client's `close` is awaited, and the stream's is not.


@pytest.fixture
def script(monkeypatch):
    made = Script()
    monkeypatch.setattr(lease_renewer, "boot_s", lambda: made.now_s)
    monkeypatch.setattr(lease_renewer, "Core", lambda *_, **__: made)
    monkeypatch.setattr(lease_renewer, "HEARTBEAT_INTERVAL_S", 0)
    return made


def running(run, **allocation):
    return Running(run, 0, Allocation({}, **allocation))


async def test_lease_counts_from_heartbeat_send_time(script):
    """A task's own lease applies only if it is longer."""
    await script.play([running("1-1"), running("2-1", lease_s=48), running("3-1", lease_s=1), DOWN], LEASE)
    assert script.leases == [{"1-1": 104, "2-1": 148, "3-1": 104}]


@pytest.mark.parametrize(
    "response", [None, HeartbeatResponse(introduce=True), HeartbeatResponse(refused="the name is taken")]
)
async def test_only_a_granted_lease_is_forwarded(script, response):
    await script.play([running("1-1", lease_s=48), DOWN], response, LEASE)
    assert script.leases == [{"1-1": 149}]


async def test_lost_attempt_is_killed_and_a_cancelled_one_keeps_its_lease(script):
    response = HeartbeatResponse(lease_ms=4_000, stop=(Stop("1", 1), Stop("2", 1, cancelled=True)))
    await script.play([running("1-1", grace_s=30), running("2-1", grace_s=30), DOWN], response)
    assert script.messages == [
        {"do": "stand_in"},
        {"do": "cover", "runs": {"2-1": 104}},
        {"do": "stop", "run": "1-1", "grace_s": 0},
        {"do": "stop", "run": "2-1", "grace_s": 30},
    ]


async def test_heartbeat_lists_only_running_attempts(script):
    ended = Ended("1-1", End("exited", 0, ""))
    await script.play([running("1-1"), running("2-3"), Running(f"{EXEC_PREFIX}ab", 0), ended, DOWN], LEASE)
    assert script.heartbeats[0] == Heartbeat(agent="a", held=(Attempt("2", 3),))


@pytest.mark.parametrize(("events", "renewals"), [([], 0), ([UP], 0), ([DOWN, UP], 0), ([DOWN], 10)])
async def test_leases_are_renewed_only_for_ten_seconds_without_a_daemon(script, events, renewals):
    await script.play([running("1-1"), *events], *[LEASE] * 20)
    assert len(script.heartbeats) == len(script.leases) == renewals


async def test_node_stays_alive_after_its_last_task_has_ended(script):
    down = DaemonStatus(
        away=True, say=msgspec.json.encode(RenewerConfig("a", Target((), ""), "own")).decode()
    )
    events = [running("1-1"), down, Ended("1-1", End("exited", 0, ""))]
    await script.play(events, *[HeartbeatResponse()] * 21)
    assert [each.holder for each in script.heartbeats] == ["own"] * 10


async def test_connection_is_opened_while_the_daemon_is_up(script):
    await script.play([running("1-1"), UP])
    assert script.has_probed


async def test_heartbeat_does_not_wait_for_a_slow_one(script, monkeypatch):
    async def ask(_verb, heartbeat):
        script.heartbeats.append(heartbeat)
        return await asyncio.Future() if len(script.heartbeats) == 1 else LEASE

    monkeypatch.setattr(script, "ask", ask)
    await script.play([running("1-1"), DOWN])
    assert script.leases[0] == {"1-1": 104}
