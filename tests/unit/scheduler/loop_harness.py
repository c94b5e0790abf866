"""Runs the real scheduler loop with fake agents."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import msgspec

from raftos.agent.load_sampler import LoadSampler
from raftos.levels import LEVEL
from raftos.node.background import Background
from raftos.node.scan import Scanner
from raftos.rpc.agents import About, Assigned, Heartbeat, HeartbeatResponse
from raftos.rpc.base import HOLDER
from raftos.state.command import Command
from raftos.state.domains import tasks
from raftos.state.domains.tasks.queries import show
from raftos_cli.bench.fake_agents import Actor, OnStart, succeed
from tests.unit.api.harness import Api


@asynccontextmanager
async def fake_agents(
    api: Api, *names: str, act: OnStart = succeed, cores: int = 2, beside: bool = False
) -> AsyncIterator[list[Actor]]:
    """Run fake agents against the first member, and unless `beside`, all members' background jobs."""
    for member in api.members.values():
        member.config = msgspec.structs.replace(member.config, down_after_ms=1_000)
    background = (
        []
        if beside
        else [Background(member, LoadSampler(), Scanner(member), {}) for member in api.members.values()]
    )
    for each in background:
        each.start()
    if not beside:
        api.cluster.elect(api.cluster.leader_id)

    async def say(sync: Heartbeat) -> HeartbeatResponse:
        return await api.member.agent_relay.sync(sync, HOLDER, time.monotonic() + 10)

    capacity = {"cpu": cores * tasks.CORE}
    actors = [
        Actor(
            say,
            About(name, capacity=capacity, labels={"zone": name[-1]}, level=LEVEL, address="127.0.0.1"),
            act,
            wait_ms=100,
        )
        for name in names
    ]
    running = [asyncio.create_task(actor.run()) for actor in actors]
    try:
        yield actors
    finally:
        for task in running:
            task.cancel()
        await asyncio.gather(*running, return_exceptions=True)
        for each in background:
            await each.stop()


async def submitted(api: Api, command: Command) -> Any:
    path = f"/v1/{command.__struct_config__.tag}".replace(".", "/")
    body = msgspec.to_builtins(command)
    del body["type"]
    response = await api.post(path, body)
    assert response.status == 200, response.body
    return response.json


def keep_running(_assigned: Assigned) -> None:
    """Leave an attempt running until the test ends it."""


def state_of(api: Api, name: str) -> Any:
    return api.member.read_now(lambda db: show(db, tasks.Show(name)))
