"""A node's shutdown is never a task's result, and its directories outlast the cleaning of /var/tmp."""

import asyncio
import json
import os
import shutil
import signal
import subprocess

import pytest

from raftos.agent.accounts import Accounts
from raftos.agent.supervisor import procfs
from raftos.agent.teardown import stop_tasks
from tests.unit.agent.agent_harness import agent, pid_in
from tests.unit.agent.fake_cluster import FakeCluster
from tests.unit.agent.supervisor_harness import is_alive
from tests.waiting import until

HANDLER = "trap 'exit 0' TERM"


async def start(folder, cluster, instance, setup=":"):
    """Start task 1, and return the pids of it and its supervisor."""
    cluster.submit("1", "sh", "-c", f"{setup}; sleep 60 & echo $$ >{folder}/pid; wait")
    await until(lambda: pid_in(folder))
    await instance.supervisor.pids()
    return pid_in(folder), instance.supervisor.hello.pid


async def terminate(*pids):
    for pid in pids:
        os.kill(pid, signal.SIGTERM)
        await until(lambda pid=pid: not is_alive(pid))


@pytest.mark.slow
@pytest.mark.parametrize("setup", [":", HANDLER, f"{HANDLER}; echo half >$RAFTOS_RESULT"])
async def test_task_is_lost_when_its_supervisor_is_terminated(tmp_path, setup):
    cluster = FakeCluster(lease_ms=60_000)
    async with agent(tmp_path, cluster) as instance:
        _, supervisor = await start(tmp_path, cluster, instance, setup)
        await terminate(supervisor)
        assert (await cluster.end("1")).exit_code is None


async def test_task_that_dies_of_the_signal_before_its_supervisor_is_lost(tmp_path):
    cluster = FakeCluster(lease_ms=60_000)
    async with agent(tmp_path, cluster) as instance:
        await terminate(*await start(tmp_path, cluster, instance))
        assert (await cluster.end("1")).exit_code is None


@pytest.mark.parametrize(("is_shutdown", "exit_code"), [(True, None), (False, 0)])
async def test_exit_without_a_daemon_counts_unless_the_supervisor_is_next(tmp_path, is_shutdown, exit_code):
    cluster = FakeCluster(lease_ms=60_000)
    async with agent(tmp_path, cluster) as instance:
        task, supervisor = await start(tmp_path, cluster, instance, HANDLER)
    pids = [task, supervisor] if is_shutdown else [task]
    await terminate(*pids)
    async with agent(tmp_path, cluster):
        assert (await cluster.end("1")).exit_code == exit_code


async def test_exit_that_was_not_reported_before_a_reboot_is_lost(tmp_path):
    """The supervisor of a release records the exit of a task that got the signal first as its result."""
    end = {"reason": "exited", "exit_code": 0, "message": ""}
    lines = [
        {"run": "1-1", "boot": "earlier", "end": end},
        {"run": "2-1", "boot": procfs.boot_id(), "end": end},
    ]
    (tmp_path / "record").write_text("".join(f"{json.dumps(line)}\n" for line in lines))
    cluster = FakeCluster()
    async with agent(tmp_path, cluster):
        await until(lambda: any(sync.ends for sync in cluster.syncs))
    assert {end.task: end.exit_code for sync in cluster.syncs for end in sync.ends} == {"1": None, "2": 0}


async def test_teardown_stops_only_the_tasks_of_its_own_directory(tmp_path):
    cluster, folder = FakeCluster(lease_ms=60_000), tmp_path / "data/agent"
    async with agent(folder, cluster) as instance:
        pids = await start(folder, cluster, instance)
    shutil.copytree(folder, tmp_path / "copy/agent", ignore=shutil.ignore_patterns("*.socket"))
    stop_tasks(tmp_path / "copy")
    assert all(map(is_alive, pids))
    last_guard = procfs.read_stat(procfs.read_stat(pids[1]).parent).parent
    os.kill(last_guard, signal.SIGSTOP)
    stop_tasks(folder.parent.rename(tmp_path / "moved"))
    assert not any(map(is_alive, (*pids, last_guard)))


@pytest.mark.skipif(not shutil.which("systemd-tmpfiles"), reason="needs systemd-tmpfiles")
async def test_systemd_does_not_clean_homes_and_working_directories(tmp_path):
    shared, cluster = tmp_path / "tmp", FakeCluster(lease_ms=60_000)
    (shared / "homes/ann").mkdir(parents=True)
    (shared / "homes/ann/thesis").touch()
    (config := tmp_path / "tmp.conf").write_text(f"e {shared} - - - 0\n")

    async def survivors():
        (shared / "unused").touch()
        await asyncio.to_thread(subprocess.run, ["systemd-tmpfiles", "--clean", config], check=True)
        return {each.name for each in shared.rglob("*") if each.is_file()}

    settings = {"work": shared / "work", "accounts": Accounts(homes=str(shared / "homes"))}
    async with agent(tmp_path, cluster, **settings) as instance:
        await until(lambda: cluster.syncs)
        assert await survivors() == {"thesis"}
        _, supervisor = await start(tmp_path, cluster, instance, "touch site")
        assert await survivors() == {"thesis", "site"}
    assert await survivors() == {"thesis", "site"}, "with only the supervisor"
    await terminate(supervisor)


async def test_teardown_spares_the_parent_of_a_supervisor_that_is_still_starting(tmp_path):
    """Until it enters its own directory, it may share one with the process that adopted it, such as init."""
    starting = f"sh -c 'echo $$ >pid; kill -STOP $$' -m raftos.agent.supervisor {tmp_path}/data/agent tree"
    parent = await asyncio.create_subprocess_shell(f"{starting}; read _", cwd=tmp_path, stdin=subprocess.PIPE)
    try:
        await until(lambda: pid_in(tmp_path))
        stop_tasks(tmp_path / "data")
        assert is_alive(pid_in(tmp_path)) is False
        assert is_alive(parent.pid) is True
    finally:
        await parent.communicate(b"\n")
