"""A wait asks again for the output on a slow node, but not for that on a dead one."""

import pytest

from raftos.client.outages import Wait
from raftos.client.tasks.output import SLOW_NODE_RETRIES, MissingOutput, OutputReader
from raftos.errors import NodeDown, Unavailable
from raftos.state.domains.tasks.types import TaskDetail
from tests.unit.client.fake_member import client_of, members

ENDED = TaskDetail(
    id="7", state="failed", attempt=1, node="n4", argv=("x",), needs={}, priority=50, created_ms=0, since_ms=0
)


@pytest.mark.parametrize(("error", "retries"), [(Unavailable, SLOW_NODE_RETRIES), (NodeDown, 0)])
async def test_output_is_missing_only_after_the_retries(error, retries):
    shown = []

    async def show(task):
        shown.append(task)
        return ENDED

    async with members(1) as listed, client_of(listed, timeout_s=0.1) as client:
        listed[0].always = error("n4 is not responding")
        with Wait(has_begun=True).active():
            [events] = [each async for each in OutputReader(client._core, show).read("7", follow=False)]
    assert isinstance(events[-1], MissingOutput)
    assert len(shown) == 1 + retries
