"""The automatic snapshots of the built-in queues, which need no second replica."""

from unittest.mock import patch

import pytest

from raftos import WorkQueue, WorkQueueV2, WorkQueueV3
from raftos.client.replicated.replicator import MIN_LOG_BYTES, Replicator
from raftos.errors import Diverged
from tests.unit.replicated.classes import two_processes


class OwnQueue(WorkQueue):
    pass


async def make_snapshot_due(queue):
    await queue.put("x" * 2 * MIN_LOG_BYTES)


async def change_state_in_a_query(replicated, queue):
    await replicated.wait(queue, lambda state: state.ready.pop())


@pytest.mark.parametrize("cls", [WorkQueue, WorkQueueV2, WorkQueueV3])
async def test_automatic_snapshot_loads_no_second_replica(tmp_path, cls):
    async with two_processes(tmp_path) as (_, one, other):
        queue = await one.open("q", cls)
        await queue.put({"n": 1.5}, priority=3)
        await queue.take()
        await make_snapshot_due(queue)
        with patch.object(Replicator, "_load", side_effect=AssertionError):
            await queue.put("last")
        assert (await one.list())[0].snapshot == 3
        reopened = await other.open("q", cls)
        assert await other.wait(reopened, vars) == await one.wait(queue, vars)


async def test_automatic_snapshot_of_a_subclass_is_verified(tmp_path):
    async with two_processes(tmp_path) as (_, one, _):
        queue = await one.open("q", OwnQueue)
        await make_snapshot_due(queue)
        await change_state_in_a_query(one, queue)
        with pytest.raises(Diverged):
            await queue.put("last")


@pytest.mark.parametrize("method", ["snapshot", "upgrade"])
async def test_requested_snapshot_is_verified(tmp_path, method):
    async with two_processes(tmp_path) as (_, one, _):
        queue = await one.open("q", WorkQueueV2)
        await queue.put("a")
        await change_state_in_a_query(one, queue)
        with pytest.raises(Diverged):
            await getattr(one, method)(queue)
