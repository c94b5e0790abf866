"""Claims about the agent with a real keeper and a cluster of one desk."""

from __future__ import annotations

import asyncio
import os
import signal
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from raftos.agent.agent import Agent
from raftos.agent.settings import Settings
from raftos.agent.supervisor.run import boot_s
from raftos.levels import LEVEL
from raftos.rpc.agents import About, Load
from raftos.state.features import required_level
from tests.unit.agent.desk import Desk
from tests.unit.agent.kept import is_alive, until

pytestmark = pytest.mark.timeout(60)

CORES = {"cpu": 2_000, "memory": 10**9}


@asynccontextmanager
async def agent(folder: Path, desk: Desk) -> AsyncIterator[Agent]:
    """An agent that serves a desk; when it ends, its keeper goes on as if the daemon had died."""
    settings = Settings(id="a", about=About("n1", capacity=CORES), work=folder / "work")
    made = Agent(settings, desk, folder, Load)
    running = asyncio.create_task(made.run())
    try:
        yield made
    finally:
        running.cancel()
        await asyncio.wait([running])


def pid_in(folder: Path) -> int:
    """The pid that a task wrote to the file `pid`; 0 if it has not yet."""
    file = folder / "pid"
    return int(file.read_bytes() or 0) if file.exists() else 0


async def test_a_task_knows_itself_and_its_end_is_reported(tmp_path: Path) -> None:
    """Its environment, its item, its port; the exit code, the last words, the usage."""
    desk = Desk()
    async with agent(tmp_path, desk):
        script = (
            'test "$RAFTOS_TASK_ID $RAFTOS_TASK_ATTEMPT $RAFTOS_TASK_TOKEN" = "8 1 7" || exit 1;'
            'test "$RAFTOS_TASK_PORT_HTTP" -gt 1024 || exit 2; echo "$A" >&2; exit 3'
        )
        desk.submit("8", "sh", "-c", script, env={"A": "bad"}, ports=("http",))
        end = await desk.end("8")
        assert (end.exit_code, end.reason) == (3, "bad")
        assert end.usage.wall_ms > 0
    assert not (tmp_path / "work").exists()


async def test_a_link_in_the_place_of_its_folder_leads_to_no_loss(tmp_path: Path) -> None:
    """The folder is where everybody writes, and what tasks left in it is removed at the start, as root."""
    kept = tmp_path / "of others" / "folder"
    kept.mkdir(parents=True)
    (tmp_path / "work").symlink_to(kept.parent)
    desk = Desk()
    async with agent(tmp_path, desk):
        await until(lambda: desk.syncs)
    assert kept.exists()


async def test_only_what_fits_is_started(tmp_path: Path) -> None:
    """The third task waits here for a core, and begins when there is one."""
    desk = Desk()
    async with agent(tmp_path, desk) as made:
        for task in ("1", "2", "3"):
            desk.submit(task, "sh", "-c", "while [ ! -e go ]; do sleep 0.02; done", cwd=str(tmp_path))
        await until(lambda: made.running == 2)
        await asyncio.sleep(0.2)
        assert made.running == 2
        (tmp_path / "go").touch()
        assert [(await desk.end(task)).exit_code for task in ("1", "2", "3")] == [0, 0, 0]


async def test_a_machine_says_whether_it_is_to_blame(tmp_path: Path) -> None:
    """A folder that only this task wants may be elsewhere; without one for tasks nothing starts here."""
    desk = Desk()
    async with agent(tmp_path, desk):
        desk.submit("1", "true", cwd="/nowhere")
        assert (await desk.end("1")).started
        (tmp_path / "work").rmdir()
        (tmp_path / "work").touch()
        desk.submit("2", "true")
        assert not (await desk.end("2")).started


async def test_a_machine_without_a_keeper_gives_its_tasks_back(tmp_path: Path) -> None:
    """They would be said to run for as long as it cannot start one."""
    (tmp_path / "keeper.socket" / "in the way").mkdir(parents=True)
    desk = Desk()
    async with agent(tmp_path, desk):
        desk.submit("1", "true")
        end = await desk.end("1")
        assert not end.started
        assert end.reason.startswith("the supervisor on this node is unavailable")


async def test_a_daemon_that_comes_back_takes_its_tasks_over(tmp_path: Path) -> None:
    """The same process ends as the same attempt."""
    desk = Desk()
    async with agent(tmp_path, desk):
        desk.submit("1", "sh", "-c", "echo $$ >pid; sleep 1.5; exit 4", cwd=str(tmp_path))
        await until(lambda: pid_in(tmp_path))
    await asyncio.sleep(0.5)
    assert is_alive(pid_in(tmp_path))
    async with agent(tmp_path, desk):
        end = await desk.end("1")
        assert (end.attempt, end.exit_code) == (1, 4)


async def test_a_machine_that_is_cut_off_ends_its_tasks_before_their_lease(tmp_path: Path) -> None:
    """The lease counts from the last sync that was answered, which is when the cluster begins to count."""
    desk = Desk(lease_ms=1_500)
    async with agent(tmp_path, desk):
        desk.submit(
            "1", "sh", "-c", "trap '' TERM; echo $$ >pid; while :; do sleep 0.05; done", cwd=str(tmp_path)
        )
        await until(lambda: pid_in(tmp_path))
        desk.reachable = False
        cut_s = boot_s()
        await until(lambda: not is_alive(pid_in(tmp_path)))
        assert boot_s() - cut_s < 1.7
        desk.reachable = True
        assert (await desk.end("1")).exit_code is None


async def test_what_the_cluster_stops_ends(tmp_path: Path) -> None:
    """A cancelled task is told and its end reported; one that belongs to nobody is killed without a word."""
    desk = Desk()
    async with agent(tmp_path, desk) as made:
        for task in ("1", "2"):
            desk.submit(
                task, "sh", "-c", f"trap 'exit 5' TERM; touch {task}; sleep 60 & wait", cwd=str(tmp_path)
            )
            await until((tmp_path / task).exists)
        desk.stop("2", cancelled=False)
        desk.stop("1", cancelled=True)
        assert (await desk.end("1")).exit_code == 5
        await until(lambda: not made.running)
        assert "2" not in desk.ended


async def test_tasks_of_a_keeper_that_was_killed_are_lost(tmp_path: Path) -> None:
    """They are reported as such, and the next keeper runs the next ones."""
    desk = Desk()
    async with agent(tmp_path, desk) as made:
        desk.submit("1", "sh", "-c", "echo $$ >pid; sleep 60", cwd=str(tmp_path))
        await until(lambda: pid_in(tmp_path))
        assert made.supervisor.here is not None
        os.kill(made.supervisor.here.pid, signal.SIGKILL)
        assert (await desk.end("1")).exit_code is None
        assert not is_alive(pid_in(tmp_path))
        desk.submit("2", "true", granted=True)
        assert (await desk.end("2")).exit_code == 0


async def test_a_machine_that_is_refused_asks_again_after_a_while(tmp_path: Path) -> None:
    """Its name may be taken until somebody chooses another one, and each question is a command in the log."""
    desk = Desk()
    desk.refused = "the name 'n1' belongs to another machine; choose another name"
    async with agent(tmp_path, desk):
        await until(lambda: desk.syncs)
        await asyncio.sleep(0.5)
        assert len(desk.syncs) <= 2


async def test_lease_is_renewed_while_regular_syncs_hang(tmp_path):
    class FrozenDesk(Desk):
        async def ask(self, verb, wanted):
            if wanted.held and wanted.wait_ms:
                await asyncio.Event().wait()
            return await super().ask(verb, wanted)

    desk = FrozenDesk(lease_ms=2_000)
    desk.submit("1", "sleep", "2.1", granted=True)
    async with agent(tmp_path, desk):
        assert (await desk.end("1")).exit_code == 0


async def test_new_fields_are_sent_only_once_the_cluster_accepts_them(tmp_path):
    desk = Desk()
    async with agent(tmp_path, desk):
        desk.submit("1", "echo", "hi")
        await desk.end("1")
        assert required_level(desk.syncs) <= 2
        desk.level = LEVEL
        desk.submit("2", "echo", "hi")
        assert (await desk.end("2")).usage.output_bytes == 3
        assert [sync.about.level for sync in desk.syncs if sync.about][-1] == LEVEL


async def test_exec_left_by_a_dead_keeper_does_not_stop_the_agent(tmp_path):
    (tmp_path / "record").write_text('{"run":"exec-ab","boot":"earlier","kind":"tree"}\n')
    desk = Desk()
    async with agent(tmp_path, desk):
        desk.submit("1", "true")
        assert (await desk.end("1")).exit_code == 0
        await until(lambda: not (tmp_path / "record").read_text())


async def test_deeply_nested_leftovers_block_neither_startup_nor_cleanup(tmp_path):
    desk, work = Desk(), tmp_path / "work"
    nested = "d/" * 1_100
    try:
        async with agent(tmp_path, desk) as made:
            desk.submit("1", "sh", "-c", f"mkdir -p {nested}; echo done")
            await until(lambda: made.output_store._total)
        desk = Desk()
        async with agent(tmp_path, desk):
            await until(lambda: desk.syncs)
    finally:
        await (await asyncio.create_subprocess_exec("rm", "-rf", work)).wait()
