"""Version 2 of the work queue, as a local object whose records' time the tests set."""

import sys
import tracemalloc

import pytest

from raftos import WorkQueueV2
from raftos.client.replicated import FailedItem, work_queue_v2
from raftos.client.replicated.base import running
from raftos.client.replicated.schema import schema_of
from raftos.client.replicated.work_queue_v2 import KEY_RETENTION_MS
from raftos.errors import InvalidInput, LimitReached, NotFound


@pytest.fixture
def queue(monkeypatch):
    monkeypatch.setattr(running, "time_ms", 0)
    made = WorkQueueV2()
    yield made
    schema_of(WorkQueueV2).encode_checked(made)


def test_delayed_items_wait_and_keep_their_priority(queue):
    queue.put("released")
    queue.put("urgent", priority=1, delay_s=2)
    queue.release(queue.take().id, delay_s=2)
    running.time_ms = 1999
    assert queue.take() is None
    assert queue.counts().delayed == 2
    running.time_ms = 2000
    assert [lease.item for lease in iter(queue.take, None)] == ["urgent", "released"]


@pytest.mark.parametrize("delay_s", [-1, float("nan"), float("inf")])
def test_bad_delay_changes_nothing(queue, delay_s):
    queue.put("a")
    lease = queue.take()
    before = queue.counts()
    with pytest.raises(InvalidInput):
        queue.put("b", delay_s=delay_s)
    with pytest.raises(InvalidInput):
        queue.release(lease.id, delay_s=delay_s)
    assert queue.counts() == before


def test_every_failure_is_listed_unless_limited(queue):
    for number in range(150):
        queue.put(number, max_attempts=1)
        queue.release(queue.take().id)
    assert [each.item for each in queue.failures()] == list(range(150))
    assert len(queue.failed()) == 150
    assert len(queue.failures(limit=7)) == 7


def test_failed_item_has_a_reason_and_can_be_retried(queue):
    item_id = queue.put("a", max_attempts=1)
    queue.release(queue.take().id, delay_s=60, reason="refusé")
    assert queue.failures() == [FailedItem(item_id, "a", 1, "refusé")]
    queue.retry(item_id)
    assert queue.take(lease_s=1).attempt == 1
    with pytest.raises(NotFound):
        queue.retry(item_id)
    running.time_ms = 1000
    assert queue.take() is None
    assert queue.failures()[0].reason == "the lease expired"
    queue.discard(item_id)
    assert queue.size_bytes == 0


def test_reasons_are_shorter_in_a_full_queue(queue, monkeypatch):
    monkeypatch.setattr(work_queue_v2, "MAX_BYTES", 100)
    for item in "ab":
        queue.put(item, max_attempts=1)
    for lease in iter(queue.take, None):
        queue.release(lease.id, reason="€" * 1000)
    assert [failure.reason for failure in queue.failures()] == ["€" * 166, "€" * 16]
    with pytest.raises(LimitReached):
        queue.put("c")


def test_key_lasts_an_hour_longer_than_its_item(queue):
    item_id = queue.put("a", key="k")
    running.time_ms = 5 * KEY_RETENTION_MS
    assert queue.put("a", key="k") == item_id
    queue.ack(queue.take().id)
    running.time_ms += KEY_RETENTION_MS - 1
    assert queue.put("a", key="k") == item_id
    assert queue.take() is None
    running.time_ms += 1
    assert queue.put("a", key="k") == item_id + 1


def test_full_queue_accepts_only_a_repeated_put(queue, monkeypatch):
    monkeypatch.setattr(work_queue_v2, "MAX_ITEMS", 1)
    item_id = queue.put("a", key="a")
    assert queue.put("a", key="a") == item_id
    with pytest.raises(LimitReached):
        queue.put("b", key="b")
    queue.ack(queue.take().id)
    queue.put("b", key="b")
    assert queue.take().item == "b"


def test_oldest_keys_and_waiters_are_dropped(queue, monkeypatch):
    monkeypatch.setattr(work_queue_v2, "MAX_RETAINED_KEYS", 2)
    monkeypatch.setattr(work_queue_v2, "MAX_WAITERS", 2)
    for name in "abc":
        queue.put(name, key=name)
        queue.ack(queue.take().id)
        queue.claim(name, 30)
    assert queue.waiters == ["c", "b"]
    assert queue.waiter_status("a").rank == 2
    assert [queue.put(name, key=name) for name in "abc"] == [4, 2, 3]


def cost_of_one_item(queue):
    """Return the lines that run, and the peak of memory, which also shows a copy that C code makes."""
    lines = 0

    def count(*_):
        nonlocal lines
        lines += 1
        return count

    previous = sys.gettrace()
    tracemalloc.start()
    sys.settrace(count)
    try:
        queue.put("a", priority=1, max_attempts=1, key=f"new {queue.last_id}")
        lease = queue.claim("a", 30)
        queue.extend("a")
        queue.release("a", reason="refused")
        queue.retry(lease.item_id)
        queue.ack(queue.claim("b", 30).id)
        queue.waiter_status("c")
        queue.counts()
        return lines, tracemalloc.get_traced_memory()[1]
    finally:
        sys.settrace(previous)
        tracemalloc.stop()


def test_cost_of_calls_does_not_grow_with_the_queue(queue):
    def cost_after(items):
        for item in items:
            queue.put(item, key=str(item), delay_s=item % 2)
        return min(cost_of_one_item(queue) for _ in range(3))  # One of them may resize a container.

    short_lines, short_bytes = cost_after(range(10))
    long_lines, long_bytes = cost_after(range(10, 5000))
    assert long_lines == short_lines
    assert long_bytes < 2 * short_bytes
