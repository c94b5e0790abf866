"""Version 3 of the work queue: a key returns the earlier id only for the same item."""

import pytest

from raftos import WorkQueueV2, WorkQueueV3
from raftos.client.replicated.base import running
from raftos.client.replicated.work_queue_v2 import KEY_RETENTION_MS
from raftos.errors import Conflict
from tests.unit.replicated.classes import two_processes


@pytest.fixture(params=["ready", "leased", "failed", "acknowledged"])
def queue(request, monkeypatch):
    """A queue whose item 1 has the key `k`, in each state."""
    monkeypatch.setattr(running, "time_ms", 0)
    made = WorkQueueV3()
    made.put({"pay": 10, "to": "ada"}, key="k", max_attempts=1)
    lease = None if request.param == "ready" else made.take()
    if request.param == "failed":
        made.release(lease.id)
    if request.param == "acknowledged":
        made.ack(lease.id)
    return made


def test_key_with_another_item_is_a_conflict(queue):
    with pytest.raises(Conflict):
        queue.put({"pay": 99, "to": "ada"}, key="k")
    assert queue.last_id == 1


def test_key_with_the_same_item_returns_the_first_id(queue):
    assert queue.put({"to": "ada", "pay": 10}, key="k", delay_s=1) == 1
    assert queue.last_id == 1


@pytest.mark.parametrize("queue", ["acknowledged"], indirect=True)
def test_digest_expires_with_its_key(queue):
    running.time_ms = KEY_RETENTION_MS
    assert queue.put("other", key="k") == 2
    assert not queue.retained_digests


async def test_upgrade_keeps_the_keys(tmp_path):
    async with two_processes(tmp_path) as (_, one, other):
        old = await one.open("q", WorkQueueV2)
        await old.put("done", key="done")
        await old.ack((await old.take()).id)
        await old.put("waiting", key="waiting")
        new = await other.open("q", WorkQueueV3)
        await other.upgrade(new)
        assert await new.put("done", key="done") == 1
        with pytest.raises(Conflict):
            await new.put("other", key="waiting")


async def test_version_2_rejects_another_item_while_the_first_is_queued(tmp_path):
    async with two_processes(tmp_path) as (_, one, other):
        first = await one.open("q", WorkQueueV2)
        second = await other.open("q", WorkQueueV2)
        await first.put({"pay": 10, "to": "ada"}, key="k")
        assert await second.put({"to": "ada", "pay": 10}, key="k") == 1
        with pytest.raises(Conflict, match="belongs to item 1"):
            await second.put({"pay": 99, "to": "ada"}, key="k")
        assert (await first.take()).item == {"pay": 10, "to": "ada"}
