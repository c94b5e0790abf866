"""How the supervisor stops a command: its signal, its target and its grace period."""

import signal
import sys

import pytest

from raftos.agent.attempts import Attempts
from raftos.rpc.agents import Assigned, Attempt, Ended, Heartbeat, HeartbeatResponse, Stop
from raftos.state.domains.tasks import Spec
from raftos.state.domains.tasks.instance import HealthCheck, InstanceOptions, VolumeMount
from tests.unit.agent.recording_executor import RecordingExecutor
from tests.unit.agent.supervisor_harness import supervised

PROGRAM = """
import os, signal, subprocess, time
child = subprocess.Popen(["sleep", "60"])
def stop(number, _):
    time.sleep(0.3)
    print(number, "child alive" if child.poll() is None else "child dead", flush=True)
    os._exit(0)
for number in (signal.SIGTERM, signal.SIGINT):
    signal.signal(number, stop)
os.write(1, b"ready\\n")
time.sleep(60)
"""
DIRECT = (sys.executable, "-S", "-c", PROGRAM)
IN_SHELL = ("sh", "-c", '"$@"; true', "sh", *DIRECT)


@pytest.mark.parametrize(
    ("kind", "argv", "options", "printed"),
    [
        ("cgroup", IN_SHELL, {}, b"15 child dead"),
        ("tree", IN_SHELL, {"signals_main_only": True}, b"15 child alive"),
        ("cgroup", DIRECT, {"signals_main_only": True, "stop_signal": signal.SIGINT.value}, b"2 child alive"),
    ],
)
async def test_program_finishes_its_handler(tmp_path, kind, argv, options, printed):
    async with supervised(tmp_path, kind) as harness:
        run = harness.start(*argv, **options)
        await harness.wait("it is ready", (tmp_path / "output" / run).exists)
        harness.client.stop(run, 60)
        assert (await harness.end(run)).reason == "stopped"
        assert harness.printed(run).splitlines() == [b"ready", printed]


async def test_orphan_that_ignores_the_signal_is_killed_after_the_grace_period(tmp_path):
    async with supervised(tmp_path) as harness:
        run = harness.start("sh", "-c", "(trap '' TERM; exec sleep 60) & wait", time_limit_s=0.2, grace_s=0.4)
        end = await harness.end(run)
        assert end.reason == "time_limit"
        assert end.ran_s >= 0.6


def test_cancelled_attempt_keeps_its_lease_through_its_stop_timeout():
    executor = RecordingExecutor()
    attempts = Attempts(executor, {"cpu": 1000})
    task = Assigned(task="1", attempt=1, token=1, granted=True, spec=Spec(("x",), stop_timeout_ms=60_000))
    attempts.apply_response(Heartbeat(agent="a"), 10, HeartbeatResponse(lease_ms=4000, assigned=(task,)), 10)
    response = HeartbeatResponse(lease_ms=4000, stop=(Stop("1", 1, cancelled=True),))
    attempts.apply_response(Heartbeat(agent="a", held=(Attempt("1", 1),)), 13, response, 13)
    assert executor.done[1:] == [("extend_leases", {"1-1": 17.0}), ("stop", "1-1", 60.0)]


def test_replaced_instance_stops_cleanly_before_its_successor_gets_the_volume():
    def instance(task):
        service = InstanceOptions("db", 1, HealthCheck("none"), volumes=(VolumeMount("data", "data-1"),))
        return Assigned(task=task, attempt=1, token=1, granted=True, spec=Spec(("x",)), service=service)

    executor = RecordingExecutor()
    attempts = Attempts(executor, {"cpu": 9000})
    attempts.apply_response(
        Heartbeat(agent="a"), 10, HeartbeatResponse(lease_ms=4000, assigned=(instance("1"),)), 10
    )
    response = HeartbeatResponse(lease_ms=4000, assigned=(instance("2"),), stop=(Stop("1", 1),))
    attempts.apply_response(Heartbeat(agent="a"), 11, response, 11)
    assert executor.done[1:] == [("stop", "1-1", 10.0)]
    attempts.on_ended("1-1", Ended("1", 1))
    attempts.start_ready(11.5)
    assert executor.done[-1][:2] == ("start", "2-1")


@pytest.mark.parametrize(
    ("store_s", "end"), [(0.5, "its own time"), (600, "its lease"), (600, "a forced stop")]
)
async def test_launcher_outlives_the_stop_timeout_only_until(tmp_path, store_s, end):
    script = "trap '' TERM; echo ready; sleep 600; echo storing; exec sleep 600"
    async with supervised(tmp_path) as harness:
        run = harness.start("sh", "-c", script, store_s=store_s, lease_s=3 if end == "its lease" else 600)
        await harness.wait("it is ready", (tmp_path / "output" / run).exists)
        harness.client.stop(run, 0.1)
        await harness.wait("only its child is killed", lambda: b"storing" in harness.printed(run))
        if end == "a forced stop":
            harness.client.stop(run, 0)
        ended = await harness.end(run)
        assert ended.reason == "stopped"
        assert ended.exit_code == 137
