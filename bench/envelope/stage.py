"""The cluster of one envelope run, with its clients, its agents and the work that must survive."""

from __future__ import annotations

import asyncio
import os
import shutil
import sys
import tempfile
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager, closing, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from random import Random

import psutil

from bench.compute.fair_share import users
from bench.harness.raftos_cluster import Raftos
from raftos import AsyncClient, Client
from raftos.client.contexts import resolve
from raftos.client.core import Core
from raftos.errors import Unavailable
from raftos.levels import LEVEL
from raftos.rpc.agents import About
from raftos_cli.bench.fake_agents import Actor
from raftos_cli.bench.tasks import SLOW_HEARTBEAT, connected
from tests.waiting import until

OWNERS = 8
TIMEOUT_S = 120
LOCK_TTL_S = 5


@dataclass
class Stage:
    folder: Path
    cluster: Raftos
    admin: AsyncClient
    core: Core
    team: list[AsyncClient]
    stack: AsyncExitStack
    is_lock_lost: Callable[[], bool]
    random: Random = field(default_factory=lambda: Random(0))
    agents: list[psutil.Process] = field(default_factory=list)
    sleepers: list[str] = field(default_factory=list)

    @property
    def user(self) -> AsyncClient:
        return self.random.choice(self.team)

    def payload(self, max_bytes: int) -> bytes:
        """Every order of magnitude is equally likely."""
        return self.random.randbytes(int(max_bytes ** self.random.random()))

    async def start_agent(self) -> None:
        """Start a real agent with a task, which has to survive the death of any member."""
        name = f"agent-{len(self.agents)}"
        joins = [f"--join={each}" for each in resolve(None, None, None).endpoints]
        options = ["--agent", f"--name={name}", f"--data-dir={self.folder / name}", *joins]
        with (self.folder / f"{name}.log").open("w") as log:
            program = Path(sys.executable).with_name("raftos")
            command = [program, "start", *options]
            self.agents.append(psutil.Popen(command, stdout=log, stderr=log, start_new_session=True))
        task = await self.admin.tasks.submit(["sleep", "86400"], cpu=0.01, where={"node": name})
        self.sleepers.append(task.id)

        async def is_running() -> bool:
            return (await self.admin.tasks.show(task.id)).state == "running"

        await until(is_running, TIMEOUT_S, poll_s=0.1)

    async def register(self, name: str, capacity: dict[str, int], labels: dict[str, str]) -> Actor:
        """Add a simulated node, which goes offline unless `keep_alive` follows."""
        about = About(name, capacity=capacity, labels=labels, level=LEVEL)
        actor = Actor(partial(self.core.ask, SLOW_HEARTBEAT), about, lambda _: None)
        if reason := (await actor.heartbeat()).refused:
            raise RegistrationRejected(reason)
        return actor

    def keep_alive(self, actor: Actor) -> None:
        async def run() -> None:
            while True:
                with suppress(Unavailable):
                    await actor.run()

        self.stack.callback(asyncio.create_task(run()).cancel)

    async def lost_tasks(self) -> int:
        tasks = await asyncio.gather(*map(self.admin.tasks.show, self.sleepers))
        return sum((task.state, task.attempt) != ("running", 1) for task in tasks)

    def kill_agents(self) -> None:
        family = [each for agent in self.agents for each in (agent, *agent.children(recursive=True))]
        for process in family:
            with suppress(psutil.NoSuchProcess):
                process.kill()
        psutil.wait_procs(self.agents, TIMEOUT_S)


class RegistrationRejected(Exception):
    """The response to a heartbeat has only the text of the error."""


def copy_logs(folder: Path, target: Path) -> None:
    target.mkdir(parents=True, exist_ok=True)
    for log in folder.glob("home/dev/data/*/member.log"):
        shutil.copy(log, target / f"{log.parent.name}.log")
    for log in folder.glob("*.log"):
        shutil.copy(log, target)


@asynccontextmanager
async def new_stage(logs: Path | None) -> AsyncIterator[Stage]:
    async with AsyncExitStack() as stack:
        os.sync()  # Deleting the previous cluster's files keeps the disk busy.
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="envelope-")))
        if logs:
            stack.callback(copy_logs, folder, logs)
        os.environ["RAFTOS_HOME"] = str(folder / "home")
        os.environ.pop("RAFTOS_ENDPOINTS", None)
        cluster = stack.enter_context(closing(Raftos(folder / "home")))
        # The hourly scan first runs 30 s after a start, and would dominate a short sample of idle CPU.
        cluster.set_variable("RAFTOS_SCAN_INTERVAL_MS", "0")
        cluster.start()
        admin = await stack.enter_async_context(AsyncClient(timeout_s=TIMEOUT_S))
        core = await stack.enter_async_context(connected(resolve(None, None, None), TIMEOUT_S))
        team = await stack.enter_async_context(users(admin, OWNERS))
        # The blocking client renews on its own thread, so a busy event loop here cannot lose the lock.
        lock = stack.enter_context(Client()).lock("bystander", ttl_s=LOCK_TTL_S)
        await asyncio.to_thread(lock.acquire)  # Its loss is a result, so it must not raise.
        stage = Stage(folder, cluster, admin, core, team, stack, lambda: lock.lost)
        stack.callback(stage.kill_agents)
        await stage.start_agent()
        yield stage
