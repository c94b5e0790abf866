"""The work queue, as a local object whose records' time the tests set."""

import pytest

from raftos import WorkQueue
from raftos.client.replicated import QueueCounts, work_queue
from raftos.client.replicated.base import running
from raftos.client.replicated.schema import schema_of
from raftos.errors import Expired, InvalidInput, LimitReached


@pytest.fixture
def queue(monkeypatch):
    monkeypatch.setattr(running, "time_ms", 0)
    made = WorkQueue()
    yield made
    schema_of(WorkQueue).encode_checked(made)


def test_highest_priority_comes_first_and_then_the_oldest(queue):
    for item, priority in (("a", 0), ("b", 5), ("c", -1), ("d", 5)):
        queue.put(item, priority=priority)
    assert [lease.item for lease in iter(queue.take, None)] == ["b", "d", "a", "c"]


def test_expired_lease_cannot_acknowledge(queue):
    queue.put("a")
    first = queue.take(lease_s=1)
    running.time_ms = 1000
    with pytest.raises(Expired):
        queue.ack(first.id)
    second = queue.take(lease_s=1)
    assert second.attempt == 2
    queue.extend(second.id, lease_s=10)
    running.time_ms = 5000
    assert queue.take() is None
    queue.ack(second.id)
    with pytest.raises(Expired):
        queue.ack(second.id)
    assert queue.counts() == QueueCounts(ready=0, leased=0, failed=0, acknowledged=1)


def test_failed_item_takes_room_until_it_is_discarded(queue, monkeypatch):
    monkeypatch.setattr(work_queue, "MAX_ITEMS", 1)
    item_id = queue.put({"to": "ada"}, max_attempts=2)
    for _ in range(2):
        queue.release(queue.take().id)
    assert queue.take() is None
    assert queue.failed() == {item_id: {"to": "ada"}}
    with pytest.raises(LimitReached):
        queue.put("b")
    queue.discard(item_id)
    assert queue.put("b") == 2


def test_finished_leases_leave_nothing_behind(queue):
    for _ in range(100):
        queue.put("a")
        queue.ack(queue.take(lease_s=3600).id)
    assert len(queue.expiries) <= 1
    assert queue.size_bytes == 0


@pytest.mark.parametrize("item", [b"bytes", {1: "a"}, float("nan")])
def test_item_that_would_change_is_refused(queue, item):
    with pytest.raises(InvalidInput):
        queue.put(item)
    assert not queue.entries
