"""The agent, with a real supervisor and an in-memory cluster."""

from __future__ import annotations

import asyncio
import os
import signal
import threading
from pathlib import Path

import msgspec
import pytest

from raftos.agent.supervisor.run import boot_s
from raftos.state.domains.tasks.instance import HealthCheck, InstanceOptions
from tests import daemon_logs
from tests.unit.agent.agent_harness import agent, pid_in
from tests.unit.agent.fake_cluster import FakeCluster
from tests.unit.agent.supervisor_harness import is_alive
from tests.waiting import until

pytestmark = pytest.mark.timeout(60)


async def test_task_gets_its_environment_and_its_end_is_reported(tmp_path: Path) -> None:
    cluster = FakeCluster()
    async with agent(tmp_path, cluster):
        script = (
            'test "$RAFTOS_TASK_ID $RAFTOS_TASK_ATTEMPT $RAFTOS_TASK_TOKEN" = "8 1 7" || exit 1;'
            'test "$RAFTOS_TASK_PORT_HTTP" -gt 1024 || exit 2; echo "$A" >&2; exit 3'
        )
        cluster.submit("8", "sh", "-c", script, env={"A": "bad"}, ports=("http",))
        end = await cluster.end("8")
        assert end.exit_code == 3
        assert end.reason == "bad"
        assert end.usage.wall_ms > 0
    assert not (tmp_path / "work").exists()


async def test_cleanup_does_not_follow_a_symlinked_work_directory(tmp_path: Path) -> None:
    """The directory is in a world-writable place, and root removes its leftovers at startup."""
    kept = tmp_path / "of others" / "folder"
    kept.mkdir(parents=True)
    (tmp_path / "work").symlink_to(kept.parent)
    cluster = FakeCluster()
    async with agent(tmp_path, cluster):
        await until(lambda: cluster.syncs)
    assert kept.exists()


async def test_task_waits_until_a_core_is_free(tmp_path: Path) -> None:
    cluster = FakeCluster()
    async with agent(tmp_path, cluster) as instance:
        for task in ("1", "2", "3"):
            cluster.submit(task, "sh", "-c", "while [ ! -e go ]; do sleep 0.02; done", cwd=str(tmp_path))
        await until(lambda: instance.running == 2)
        await asyncio.sleep(0.2)
        assert instance.running == 2
        (tmp_path / "go").touch()
        assert [(await cluster.end(task)).exit_code for task in ("1", "2", "3")] == [0, 0, 0]


async def test_start_failure_is_attributed_to_task_or_node(tmp_path: Path) -> None:
    """A missing `cwd` is the task's fault; an unusable work directory is the node's."""
    cluster = FakeCluster()
    async with agent(tmp_path, cluster):
        cluster.submit("1", "true", cwd="/nowhere")
        assert (await cluster.end("1")).started
        # The agent removes the directories of an ended task in the background.
        await until(lambda: not any((tmp_path / "work").iterdir()))
        (tmp_path / "work").rmdir()
        (tmp_path / "work").touch()
        cluster.submit("2", "true")
        assert not (await cluster.end("2")).started


async def test_tasks_are_returned_if_the_supervisor_cannot_start(tmp_path: Path) -> None:
    """Otherwise the tasks would count as running for as long as no supervisor can start."""
    daemon_logs.expect(tmp_path, "IsADirectoryError")
    (tmp_path / "keeper.socket" / "in the way").mkdir(parents=True)
    cluster = FakeCluster()
    async with agent(tmp_path, cluster):
        cluster.submit("1", "true")
        end = await cluster.end("1")
        assert not end.started
        assert end.reason.startswith("the supervisor on this node is unavailable")


async def test_restarted_agent_adopts_running_attempts(tmp_path: Path) -> None:
    cluster = FakeCluster()
    async with agent(tmp_path, cluster):
        cluster.submit("1", "sh", "-c", "echo $$ >pid; sleep 1.5; exit 4", cwd=str(tmp_path))
        await until(lambda: pid_in(tmp_path))
    await asyncio.sleep(0.5)
    assert is_alive(pid_in(tmp_path))
    async with agent(tmp_path, cluster):
        end = await cluster.end("1")
        assert end.attempt == 1
        assert end.exit_code == 4


async def test_restarted_agent_with_instances_registers_with_its_address(tmp_path: Path) -> None:
    """A released leader drops the address of an upgraded node that omits it."""
    cluster = FakeCluster()
    async with agent(tmp_path, cluster, advertised="127.0.0.1"):
        cluster.submit("1", "sleep", "30", service=InstanceOptions("web", 1, HealthCheck("none")))
        cluster.level = 4
        await until(lambda: any(each.instances for each in cluster.syncs))
    cluster.syncs.clear()
    async with agent(tmp_path, cluster, advertised="127.0.0.1"):
        cluster.stop("1", cancelled=True)
        await cluster.end("1")
    assert cluster.syncs[0].about.address == "127.0.0.1"


async def test_partitioned_node_kills_tasks_by_lease_expiry(tmp_path: Path) -> None:
    """The lease counts from the last heartbeat that got a response."""
    cluster = FakeCluster(lease_ms=1_500)
    async with agent(tmp_path, cluster):
        cluster.submit(
            "1", "sh", "-c", "trap '' TERM; echo $$ >pid; while :; do sleep 0.05; done", cwd=str(tmp_path)
        )
        await until(lambda: pid_in(tmp_path))
        cluster.reachable = False
        cut_s = boot_s()
        await until(lambda: not is_alive(pid_in(tmp_path)))
        assert boot_s() - cut_s < 1.7
        cluster.reachable = True
        assert (await cluster.end("1")).exit_code is None


async def test_stop_order_ends_cancelled_and_lost_tasks(tmp_path: Path) -> None:
    """A cancelled task gets SIGTERM and its end is reported; a lost one is killed and not reported."""
    cluster = FakeCluster()
    async with agent(tmp_path, cluster) as instance:
        for task in ("1", "2"):
            cluster.submit(
                task, "sh", "-c", f"trap 'exit 5' TERM; touch {task}; sleep 60 & wait", cwd=str(tmp_path)
            )
            await until((tmp_path / task).exists)
        cluster.stop("2", cancelled=False)
        cluster.stop("1", cancelled=True)
        assert (await cluster.end("1")).exit_code == 5
        await until(lambda: not instance.running)
        assert "2" not in cluster.ended


async def test_tasks_of_a_killed_supervisor_are_reported_lost(tmp_path: Path) -> None:
    """A new supervisor then runs the next tasks."""
    cluster = FakeCluster()
    async with agent(tmp_path, cluster) as instance:
        cluster.submit("1", "sh", "-c", "echo $$ >pid; sleep 60", cwd=str(tmp_path))
        await until(lambda: pid_in(tmp_path))
        assert instance.supervisor.hello is not None
        os.kill(instance.supervisor.hello.pid, signal.SIGKILL)
        assert (await cluster.end("1")).exit_code is None
        assert not is_alive(pid_in(tmp_path))
        cluster.submit("2", "true", granted=True)
        assert (await cluster.end("2")).exit_code == 0


async def test_rejected_agent_backs_off(tmp_path: Path) -> None:
    """The name may stay taken for long, and each registration is a command in the log."""
    cluster = FakeCluster()
    cluster.refused = "the name 'n1' belongs to another machine; choose another name"
    async with agent(tmp_path, cluster):
        await until(lambda: cluster.syncs)
        await asyncio.sleep(0.5)
        assert len(cluster.syncs) <= 2


async def test_lease_is_renewed_while_regular_heartbeats_hang(tmp_path):
    class FrozenDesk(FakeCluster):
        async def ask(self, verb, wanted):
            if wanted.held and wanted.wait_ms:
                await asyncio.Event().wait()
            return await super().ask(verb, wanted)

    cluster = FrozenDesk(lease_ms=2_000)
    cluster.submit("1", "sleep", "2.1", granted=True)
    async with agent(tmp_path, cluster):
        assert (await cluster.end("1")).exit_code == 0


async def test_exec_left_by_a_dead_supervisor_does_not_stop_the_agent(tmp_path):
    (tmp_path / "record").write_text('{"run":"exec-ab","boot":"earlier","kind":"tree"}\n')
    cluster = FakeCluster()
    async with agent(tmp_path, cluster):
        cluster.submit("1", "true")
        assert (await cluster.end("1")).exit_code == 0
        await until(lambda: not (tmp_path / "record").read_text())


async def test_deeply_nested_leftovers_block_neither_startup_nor_cleanup(tmp_path):
    cluster, work = FakeCluster(), tmp_path / "work"
    nested = "d/" * 1_100
    try:
        async with agent(tmp_path, cluster) as instance:
            cluster.submit("1", "sh", "-c", f"mkdir -p {nested}; echo done")
            await until(lambda: instance.output_store._total)
        cluster = FakeCluster()
        async with agent(tmp_path, cluster):
            await until(lambda: cluster.syncs)
    finally:
        await (await asyncio.create_subprocess_exec("rm", "-rf", work)).wait()


async def test_heartbeats_do_not_wait_for_a_sync(tmp_path: Path, monkeypatch) -> None:
    class NamedCluster(FakeCluster):
        def _respond(self, sync):
            return msgspec.structs.replace(super()._respond(sync), cluster_id="named")

    cluster, synced = NamedCluster(), threading.Event()
    monkeypatch.setattr(os, "fsync", lambda _descriptor: synced.wait(60))
    async with agent(tmp_path, cluster):
        try:
            cluster.submit("8", "true")
            assert (await cluster.end("8")).exit_code == 0
        finally:
            synced.set()
