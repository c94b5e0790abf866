"""Runs journal writes on a thread. The event loop waits briefly for a small write to a fast disk.

Waiting is quicker than a callback through the event loop, and sends acknowledgements before entries are
applied. It ends after `WAIT_S`, so a disk that stalls without warning delays no heartbeat.

A measured sync time includes waiting for a CPU, which dominates on a busy host. Syncs of a few milliseconds
are therefore capped in the moving average that says whether the disk is fast.
"""

from __future__ import annotations

import queue
import threading
import time
from collections.abc import Callable, Sequence

from raftos.consensus.sync_times import SyncTimes

WAIT_S = 0.005
"""The longest that the event loop waits for a write, so that a sudden stall delays no heartbeat."""
SMALL_BYTES = 32 * 1024
"""The event loop does not wait for a larger write, which is unlikely to finish soon."""
QUICK_S = 0.001
"""The event loop waits only while the moving average of sync times is below this."""
STALL_S = 0.05
"""A sync at least this slow is a disk stall: the event loop does not wait for later writes.

Its duration replaces the moving average of sync times.
"""
OUTLIER_S = 0.004
"""The most that one sync counts for in the moving average of sync times, unless it reaches STALL_S."""
_DECAY = 0.9
"""The weight of the earlier syncs in that moving average."""


class Disk:
    """Runs disk jobs one at a time, and calls `done(failure)` on the caller's thread.

    `call_soon` schedules a callback from the disk thread (`loop.call_soon_threadsafe`). Any exception of a
    job is passed to `done`, since a dead thread would leave the caller waiting forever. `clock` measures the
    jobs, in seconds.
    """

    def __init__(
        self, call_soon: Callable[..., object], clock: Callable[[], float] = time.perf_counter
    ) -> None:
        self._call_soon = call_soon
        self._clock = clock
        self.times = SyncTimes()
        self._typical_s = 0.0
        """The exponential moving average of the durations of journal writes, including their fdatasync."""
        self._jobs: queue.SimpleQueue[Callable[[], None] | None] = queue.SimpleQueue()
        self._thread = threading.Thread(target=self._work, name="raftos-disk", daemon=True)
        self._thread.start()

    def run(
        self, write: Callable[[], None], size_bytes: int, done: Callable[[Exception | None], None]
    ) -> None:
        """Run `write` and then call `done`, either before returning or later from the event loop."""
        self.times.begin()
        if size_bytes > SMALL_BYTES or self._typical_s >= QUICK_S:
            self._jobs.put(lambda: self._report(done, self._run_timed(write)))
            return
        # The first to take `decided` wins: the thread with its result, or the caller by giving up.
        decided = threading.Lock()
        running = threading.Lock()
        failure: Exception | None = None

        def job() -> None:
            nonlocal failure
            failure = self._run_timed(write)
            if decided.acquire(blocking=False):
                running.release()
            else:
                self._report(done, failure)

        running.acquire()
        self._jobs.put(job)
        _wait_for(running, WAIT_S)
        if not decided.acquire(blocking=False):
            done(failure)

    def run_in_background(self, job: Callable[[], None], done: Callable[[Exception | None], None]) -> None:
        """Run a slow job, such as deleting files, on the disk thread after the queued writes.

        Its duration does not count towards the average sync time.
        """
        self._jobs.put(lambda: self._report(done, self._run_catching(job)))

    def stop(self) -> None:
        """Finish the queued jobs, then stop the thread."""
        self._jobs.put(None)
        self._thread.join()

    def _run_timed(self, write: Callable[[], None]) -> Exception | None:
        """Run a journal write, update the average sync time, and return the exception or None."""
        started = self._clock()
        failure = self._run_catching(write)
        self.times.end()
        if failure is not None:
            return failure
        took_s = self._clock() - started
        self._typical_s = _DECAY * self._typical_s + (1 - _DECAY) * min(took_s, OUTLIER_S)
        if took_s >= STALL_S:
            self._typical_s = took_s
        return None

    def _run_catching(self, job: Callable[[], None]) -> Exception | None:
        try:
            job()
        except Exception as failure:  # noqa: BLE001 - passed to `done`, so that the thread survives
            return failure
        return None

    def _report(self, done: Callable[[Exception | None], None], failure: Exception | None) -> None:
        """Schedule `done(failure)` on the event loop, from the disk thread."""
        try:
            self._call_soon(done, failure)
        except RuntimeError:
            return  # The event loop is closed, so no caller is waiting for this write.

    def _work(self) -> None:
        """Run the queued jobs on the disk thread, until `stop`."""
        while (job := self._jobs.get()) is not None:
            job()


def _wait_for(lock: threading.Lock, timeout_s: float) -> None:
    lock.acquire(timeout=timeout_s)


class Removals:
    """A queue of journal files to delete, oldest first.

    A deletion error is passed to the `failed` callback, and pauses the queue until `resume` is called.
    Skipping a file that could not be deleted, as on a full disk, would leave a gap in the log.
    """

    def __init__(
        self, disk: Disk, remove: Callable[[Sequence[str]], None], failed: Callable[[Exception], None]
    ) -> None:
        self._disk = disk
        self._remove = remove
        self._failed = failed
        self._names: list[str] = []

    def add(self, names: Sequence[str]) -> None:
        """Queue files for deletion on the disk thread."""
        is_running = bool(self._names)
        self._names += names
        if not is_running:
            self.resume()

    def resume(self) -> None:
        """Try to delete the journal files that are still queued.

        A deletion error pauses the queue, so the owner calls this once after each error reported to it.
        """
        names = tuple(self._names[:1])  # Each takes a sync, so writes get a turn in between.
        if names:
            self._disk.run_in_background(
                lambda: self._remove(names), lambda failure: self._on_done(names, failure)
            )

    def _on_done(self, names: Sequence[str], failure: Exception | None) -> None:
        """Continue with the next file after a deletion, or report its failure."""
        if failure is None:
            del self._names[: len(names)]
            self.resume()
        else:
            self._failed(failure)
