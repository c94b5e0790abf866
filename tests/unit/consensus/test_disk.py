"""The choice between waiting for a journal write and getting a callback later."""

from __future__ import annotations

import asyncio
import queue
import threading
import time
from collections.abc import Callable, Iterator

import pytest

from raftos.consensus import disk, sync_times
from raftos.consensus.disk import OUTLIER_S, SMALL_BYTES, STALL_S, Disk
from raftos.consensus.journal import DiskFull

Done = Callable[[], None]


class Owner:
    """Submits writes to a `Disk` and runs its callbacks, as an event loop would."""

    def __init__(self) -> None:
        self.calls: queue.SimpleQueue[Done] = queue.SimpleQueue()
        self.now_s = 0.0
        """The fake clock, which only advances during a slow write."""
        self.disk = Disk(lambda call, *values: self.calls.put(lambda: call(*values)), lambda: self.now_s)
        self.ended: list[tuple[str, Exception | None]] = []

    def write(self, size_bytes: int = 100, slow_s: float = 0.0, failure: Exception | None = None) -> None:
        """Submit one write, and record in `ended` whether the caller waited for it."""
        where = AWAITED

        def work() -> None:
            assert threading.current_thread().name == "raftos-disk"
            self.now_s += slow_s
            if failure is not None:
                raise failure

        self.disk.run(work, size_bytes, lambda ended: self.ended.append((where, ended)))
        where = LATER

    def wait(self) -> None:
        """Wait for one callback from the disk thread, and run it."""
        self.calls.get(timeout=10)()


@pytest.fixture
def owner(monkeypatch) -> Iterator[Owner]:
    monkeypatch.setattr(disk, "WAIT_S", 10)
    owner = Owner()
    yield owner
    owner.disk.stop()


AWAITED, LATER = "awaited", "called back"


def test_small_write_to_a_fast_disk_is_awaited(owner: Owner) -> None:
    """The callback runs before `run` returns."""
    owner.write(SMALL_BYTES)
    assert owner.ended == [(AWAITED, None)]


def test_first_stalled_sync_does_not_block_the_caller(owner, monkeypatch):
    monkeypatch.setattr(disk, "WAIT_S", 0.001)
    may_end, ended = threading.Event(), []
    owner.disk.run(lambda: may_end.wait(5), 100, ended.append)
    assert ended == []
    may_end.set()
    owner.wait()
    assert ended == [None]


async def test_disk_counts_as_slow_from_three_slow_seconds_until_they_are_old():
    times = sync_times.SyncTimes()
    for took_s, slow_ms in [*[(0.09, 0)] * 40, (2.0, 0), (1.5, 2000), (0.0, 2000)]:
        times.begin()
        await asyncio.sleep(took_s)
        times.end()
        assert times.slow_ms() == pytest.approx(slow_ms, abs=5)
    await asyncio.sleep(sync_times.WINDOW_S)
    assert times.slow_ms() == 0
    assert times.count == 43


def test_large_write_is_not_awaited(owner: Owner) -> None:
    """The event loop stays free during the sync, and the callback arrives through `call_soon`."""
    owner.write(SMALL_BYTES + 1)
    assert owner.ended == []
    owner.wait()
    assert owner.ended == [(LATER, None)]


def test_one_stalled_sync_ends_the_waiting(owner: Owner) -> None:
    """Small writes are awaited again once the disk has been fast for a while."""
    owner.write(slow_s=STALL_S)
    owner.write()
    owner.wait()
    assert owner.ended == [(AWAITED, None), (LATER, None)]
    for _ in range(100):
        before = len(owner.ended)
        owner.write()
        if len(owner.ended) > before:
            return
        owner.wait()
    pytest.fail("the disk was quick 100 times and is still not trusted")


def test_occasional_outliers_do_not_end_the_waiting(owner: Owner) -> None:
    """On a busy host, one slow sync in ten is caused by CPU contention rather than by the disk."""
    for number in range(100):
        owner.write(slow_s=2 * OUTLIER_S if number % 10 == 0 else 0.0)
    assert owner.ended == [(AWAITED, None)] * 100


def test_consistently_slow_disk_is_not_awaited(owner: Owner) -> None:
    """No single sync is slow enough to count as a stall."""
    for _ in range(20):
        before = len(owner.ended)
        owner.write(slow_s=OUTLIER_S)
        if len(owner.ended) == before:
            owner.wait()
    assert [where for where, _ in owner.ended[-10:]] == [LATER] * 10


@pytest.mark.parametrize("size_bytes", [100, SMALL_BYTES + 1])
def test_full_disk_is_reported_whether_awaited_or_not(owner: Owner, size_bytes: int) -> None:
    full = DiskFull("no space")
    owner.write(size_bytes, failure=full)
    if not owner.ended:
        owner.wait()
    assert owner.ended[0][1] is full


def test_stop_finishes_running_and_queued_jobs(owner: Owner) -> None:
    owner.disk.run_in_background(lambda: time.sleep(0.05), lambda _: None)
    owner.write(SMALL_BYTES + 1)
    owner.disk.stop()
    assert owner.calls.qsize() == 2, "both have ended by then"
    owner.wait()
    owner.wait()
    assert owner.ended == [(LATER, None)]
    owner.disk = Disk(lambda *_: None)  # for the fixture to stop


@pytest.mark.parametrize("size_bytes", [100, SMALL_BYTES + 1])
def test_unexpected_error_is_reported_and_the_next_write_runs(owner: Owner, size_bytes: int) -> None:
    """A bug must not kill the thread silently, or the caller would wait forever."""
    bug = KeyError("bug")
    owner.write(size_bytes, failure=bug)
    owner.write(SMALL_BYTES + 1)
    while len(owner.ended) < 2:
        owner.wait()
    assert [failure for _, failure in owner.ended] == [bug, None]
