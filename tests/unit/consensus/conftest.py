"""Runs the transport tests in virtual time, and nightly also on uvloop, which the daemon uses."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator

import pytest
import uvloop

from tests.unit.consensus.peers import Run


@pytest.fixture(
    params=[
        pytest.param(uvloop.new_event_loop, id="uvloop", marks=pytest.mark.nightly),
        pytest.param(asyncio.new_event_loop, id="asyncio"),
    ]
)
def run(request: pytest.FixtureRequest) -> Iterator[Run]:
    """A function that runs a coroutine with a timeout of 20 s."""
    with asyncio.Runner(loop_factory=request.param) as runner:
        yield lambda scenario: runner.run(asyncio.wait_for(scenario, 20))
