"""The choice between running a journal write inline and on the disk thread."""

from __future__ import annotations

import queue
import threading
import time
from collections.abc import Callable, Iterator

import pytest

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
        """Submit one write, and record in `ended` the name of the thread that ran it."""
        where: list[str] = []

        def work() -> None:
            where.append(threading.current_thread().name)
            self.now_s += slow_s
            if failure is not None:
                raise failure

        self.disk.run(work, size_bytes, lambda ended: self.ended.append((where[0], ended)))

    def wait(self) -> None:
        """Wait for one callback from the disk thread, and run it."""
        self.calls.get(timeout=10)()


@pytest.fixture
def owner() -> Iterator[Owner]:
    owner = Owner()
    yield owner
    owner.disk.stop()


HERE, THERE = threading.current_thread().name, "raftos-disk"


def test_small_write_to_a_fast_disk_runs_inline(owner: Owner) -> None:
    """The callback runs before `run` returns."""
    owner.write(SMALL_BYTES)
    assert owner.ended == [(HERE, None)]


def test_large_write_runs_on_the_thread(owner: Owner) -> None:
    """The event loop stays free during the sync, and the callback arrives through `call_soon`."""
    owner.write(SMALL_BYTES + 1)
    assert owner.ended == []
    owner.wait()
    assert owner.ended == [(THERE, None)]


def test_one_stalled_sync_moves_later_writes_to_the_thread(owner: Owner) -> None:
    """Small writes return to the event loop once the disk has been fast for a while."""
    owner.write(slow_s=STALL_S)
    owner.write()
    owner.wait()
    assert owner.ended == [(HERE, None), (THERE, None)]
    for _ in range(100):
        before = len(owner.ended)
        owner.write()
        if len(owner.ended) > before:
            return
        owner.wait()
    pytest.fail("the disk was quick 100 times and is still not trusted")


def test_occasional_outliers_keep_writes_inline(owner: Owner) -> None:
    """On a busy host, one slow sync in ten is caused by CPU contention rather than by the disk."""
    for number in range(100):
        owner.write(slow_s=2 * OUTLIER_S if number % 10 == 0 else 0.0)
    assert owner.ended == [(HERE, None)] * 100


def test_consistently_slow_disk_moves_writes_to_the_thread(owner: Owner) -> None:
    """No single sync is slow enough to count as a stall."""
    for _ in range(20):
        before = len(owner.ended)
        owner.write(slow_s=OUTLIER_S)
        if len(owner.ended) == before:
            owner.wait()
    assert [where for where, _ in owner.ended[-10:]] == [THERE] * 10


@pytest.mark.parametrize("size_bytes", [100, SMALL_BYTES + 1])
def test_full_disk_is_reported_inline_and_from_the_thread(owner: Owner, size_bytes: int) -> None:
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
    assert owner.ended == [(THERE, None)]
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
