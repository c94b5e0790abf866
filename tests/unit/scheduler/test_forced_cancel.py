"""A cancellation by force reaches the supervisor, also under a new leader."""

import pytest

from raftos.agent.attempts import Attempts
from raftos.levels import LEVEL
from raftos.rpc.agents import About, Ended, Heartbeat
from raftos.state.domains.tasks import KILLED, Cancel, Retry, Show, Spec
from tests.unit.agent.recording_executor import RecordingExecutor
from tests.unit.scheduler.planned import loaded_cache

DAY_S = 86_400


@pytest.mark.parametrize("is_stopping", [False, True])
def test_task_is_killed_without_its_stop_timeout(cluster, is_stopping):
    def beat():
        held, starts, ends = attempts.report()
        sync = Heartbeat(agent="id", about=about, held=held, starts=starts, ends=ends)
        for command in leader.receive([sync], "m", 0):
            cluster.ok(command)
        response = leader.respond(sync)
        attempts.apply_response(sync, 0, response, 0)
        return executor.done[-1:]

    about = About("a", capacity={"cpu": 1000}, level=LEVEL)
    attempts = Attempts(executor := RecordingExecutor(), about.capacity)
    leader = cluster.agents()
    beat()
    task = cluster.submit(Spec(("x",), stop_timeout_ms=DAY_S * 1000))
    cluster.round()
    beat()
    if is_stopping:
        cluster.ok(Cancel(task))
        assert beat() == [("stop", f"{task}-1", DAY_S)]
    cluster.ok(Cancel(task, force=True))
    assert [each.is_killed for each in loaded_cache(cluster.read, cluster.now_ms).locations.values()] == [
        True
    ]
    assert beat() == [("stop", f"{task}-1", 0)]
    beat()
    assert cluster.ask(Show(task)).state == "running"
    attempts.on_ended(f"{task}-1", Ended(task, 1, 137))
    beat()
    beat()
    assert cluster.ask(Show(task)).state == "cancelled"
    assert cluster.ask(Show(task)).reason == KILLED

    cluster.ok(Retry(task))
    cluster.round()
    beat()
    cluster.ok(Cancel(task))
    assert beat() == [("stop", f"{task}-2", DAY_S)]
