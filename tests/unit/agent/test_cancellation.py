"""A daemon that stops cancels its agent, and waits for it."""

import asyncio
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

import raftos
from raftos.agent.heartbeats import Heartbeats

PARTS = (
    "attempts",
    "on_secrets",
    "supervisor",
    "instances",
    "sessions",
    "ports",
    "output_names",
    "volumes",
    "gpus",
    "load",
    "stop",
)


@pytest.mark.parametrize("iterations", range(4))
async def test_heartbeats_end_if_cancelled_just_as_the_address_is_found(iterations):
    heartbeats = Heartbeats(Mock(), Mock(), asyncio.Event(), **dict.fromkeys(PARTS, Mock()))
    heartbeats._send_heartbeat = AsyncMock()
    running = asyncio.create_task(heartbeats.run(asyncio.Future()))
    await asyncio.sleep(0.01)
    heartbeats._looked_up.set()
    for _ in range(iterations):
        await asyncio.sleep(0)
    running.cancel()
    await asyncio.wait([running], timeout=2)
    assert running.cancelled()


def test_source_does_not_use_wait_for():
    """On Python 3.11, it drops a cancellation that arrives with the result. `asyncio.timeout` does not."""
    files = Path(raftos.__file__).parent.rglob("*.py")
    assert [file for file in files if "asyncio.wait_for(" in file.read_text()] == []
