"""The progress of work that grows with the data, so that a wait for it needs no fixed deadline.

SQLite checks or copies gigabytes in one call. Such a step counts as advancing while its thread uses CPU time,
which a thread that hangs on a disk or a lock does not.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple, TypeVar

STALL_S = 45.0
"""Work without progress for this long is given up. One large sync on a slow disk must fit."""

Result = TypeVar("Result")


class Phase(NamedTuple):
    """What an operation is doing. `name` is for display, and a size of 0 is unknown."""

    name: str
    done_bytes: int = 0
    total_bytes: int = 0

    def __str__(self) -> str:
        total = f" of {self.total_bytes / 2**20:,.1f} MiB" if self.total_bytes else " MiB processed"
        return f"{self.name}: {self.done_bytes / 2**20:,.1f}{total}" if self.done_bytes else self.name


OnPhase = Callable[[Phase], None]


def ignore_phase(_phase: Phase) -> None:
    """The default `OnPhase`."""


class StallTimer:
    """A timeout that restarts whenever the position of some work changes."""

    def __init__(self, timeout_s: float | None = None) -> None:
        self.timeout_s = STALL_S if timeout_s is None else timeout_s
        self._position: object = None
        self._moved_s = time.monotonic()

    def has_expired(self, position: object) -> bool:
        if position != self._position:
            self._position = position
            self._moved_s = time.monotonic()
        return time.monotonic() - self._moved_s > self.timeout_s


class _Step:
    """The work of the thread that creates it. It is valid while that thread lives."""

    def __init__(self, name: str, total_bytes: int) -> None:
        self.name = name
        self.clock = time.pthread_getcpuclockid(threading.get_ident())
        self._total_bytes = total_bytes
        self._thread_id = threading.get_native_id()
        self._start_bytes = self._read_bytes() if name else 0

    def _read_bytes(self) -> int:
        try:
            return int(Path(f"/proc/self/task/{self._thread_id}/io").read_bytes().split()[1])
        except (OSError, IndexError, ValueError):  # The kernel does not count I/O.
            return 0

    def phase(self) -> Phase:
        done_bytes = max(0, self._read_bytes() - self._start_bytes)
        return Phase(self.name, min(done_bytes, self._total_bytes or done_bytes), self._total_bytes)


class WorkMeter:
    """Workers report their steps here, and waiters read them. Thread-safe; Linux only."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._steps: list[_Step] = []
        self._reports = 0
        self._reported = Phase("starting")

    def report(self, phase: Phase) -> None:
        """Record an advance of work that has no thread of its own."""
        with self._lock:
            self._reported = phase
            self._reports += 1

    @contextmanager
    def step(self, name: str = "", total_bytes: int = 0) -> Iterator[None]:
        """Watch the calling thread. With a name, that is the phase, and the bytes that it reads are done."""
        step = _Step(name, total_bytes)
        with self._lock:
            self._steps.append(step)
        try:
            yield
        finally:
            with self._lock:
                self._steps.remove(step)
                self._reports += 1
                if name:
                    self._reported = Phase(name)

    def run(self, job: Callable[[], Result], name: str = "", total_bytes: int = 0) -> Result:
        """Call `job` as one step."""
        with self.step(name, total_bytes):
            return job()

    @property
    def is_active(self) -> bool:
        """Whether a thread is in one of the steps."""
        return bool(self._steps)

    @property
    def position(self) -> int:
        """A number that changes while any of the work advances."""
        with self._lock:
            return self._reports + sum(time.clock_gettime_ns(each.clock) // 1000 for each in self._steps)

    @property
    def phase(self) -> Phase:
        with self._lock:
            return next((each.phase() for each in self._steps if each.name), self._reported)
