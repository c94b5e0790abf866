"""Runs an agent with a real supervisor against an in-memory cluster."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from raftos.agent.agent import Agent
from raftos.agent.settings import Settings
from raftos.rpc.agents import About, Load
from tests.unit.agent.fake_cluster import FakeCluster

CORES = {"cpu": 2_000, "memory": 10**9}


@asynccontextmanager
async def agent(folder: Path, cluster: FakeCluster, **options) -> AsyncIterator[Agent]:
    """Run an agent during the block. Its supervisor keeps running afterwards, as if the daemon had died."""
    settings = Settings(id="a", about=About("n1", capacity=CORES), **{"work": folder / "work", **options})
    instance = Agent(settings, cluster, folder, Load)
    running = asyncio.create_task(instance.run())
    try:
        yield instance
    finally:
        running.cancel()
        await asyncio.wait([running])


def pid_in(folder: Path) -> int:
    """The pid that a task wrote to the file `pid`; 0 if it has not yet."""
    file = folder / "pid"
    return int(file.read_bytes() or 0) if file.exists() else 0
