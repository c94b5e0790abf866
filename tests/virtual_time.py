"""Virtual time for in-process tests that use real sockets and threads.

While the test's own event loop runs, the clocks of `time` advance only when every event loop is waiting. So
neither slow code nor a stalled host makes a timeout expire, and long waits are skipped.

| while the loops wait for            | one real millisecond counts as     |
|-------------------------------------|------------------------------------|
| timers and sockets only             | up to 100 ms, until the next timer |
| a pool's job, in its first 1,000 ms | 0.1 ms                             |
| any other thread, or a subprocess   | 1 ms                               |

Outside that loop, as in tests of the blocking client and on uvloop, time passes at its real speed. While
an event loop of asyncio runs on another thread, a stall of the process counts for at most 50 ms.
"""

from __future__ import annotations

import asyncio
import math
import os
import select
import socket
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import partial

import pytest

POLL_S = 0.001
MAX_JUMP_S = 0.1
"""Bounded, because the kernel's own timers, such as that of a delayed ACK, run in real time."""
DELIVERY_S = 5.0
"""How long a busy kernel may take to deliver a packet on loopback."""
ITERATION_S = 1e-5
"""The cost of a loop iteration, so that a loop that never waits still reaches its deadlines."""
MAX_GAP_S = 0.05
"""A running loop reads the clock more often than this, unless the process is stalled."""
JOB_POLLS = 1000
JOB_WAKE_POLLS = 3
"""For how many polls a finished job still counts, because its thread has yet to wake the loop."""

_monotonic, _time, _time_ns, _gettime = time.monotonic, time.time, time.time_ns, time.clock_gettime
_sleep = time.sleep
_clocks = []


def install() -> None:
    """Replace the clocks of `time`. Call it before importing raftos, which binds some as defaults."""
    time.monotonic = lambda: _clocks[-1].monotonic() if _clocks else _monotonic()
    time.time = lambda: _clocks[-1].wall() if _clocks else _time()
    time.time_ns = lambda: int(_clocks[-1].wall() * 1e9) if _clocks else _time_ns()
    time.clock_gettime = lambda kind: (
        _clocks[-1].boot() if _clocks and kind == time.CLOCK_BOOTTIME else _gettime(kind)
    )


@contextmanager
def using(clock):
    """Read the time from the clock's methods `monotonic`, `boot` and `wall` during the block."""
    _clocks.append(clock)
    try:
        yield
    finally:
        _clocks.pop()


@contextmanager
def virtual_time():
    from raftos.client.replicated.threads import DaemonPool

    clock = VirtualClock()
    with using(clock), pytest.MonkeyPatch.context() as patch:
        for owner, name, wrapper in (
            (asyncio.SelectorEventLoop, "run_forever", clock.run_loop),
            (ThreadPoolExecutor, "submit", clock.submit),
            (DaemonPool, "submit", clock.submit),
            (subprocess.Popen, "__init__", clock.start_process),
        ):
            patch.setattr(owner, name, _as_method(partial(wrapper, getattr(owner, name))))
        patch.setattr(time, "sleep", clock.sleep)
        yield


def _as_method(function):
    return lambda self, /, *arguments, **options: function(self, *arguments, **options)


def _threads_of(pool):
    if isinstance(pool, ThreadPoolExecutor):
        return pool._threads
    return {thread for thread in threading.enumerate() if thread.name == pool.THREAD_NAME}


def _wait_for_loopback():
    """Wait for the packets in flight. Otherwise a jump would turn their delay into a timeout."""
    with suppress(OSError), socket.socket(type=socket.SOCK_DGRAM) as last:  # A test may exhaust descriptors.
        last.settimeout(DELIVERY_S)
        last.bind(("127.0.0.1", 0))
        last.sendto(b"", last.getsockname())
        last.recv(1)


class VirtualClock:
    def __init__(self):
        self._lock = threading.RLock()
        self._held_s = None
        """The time while the test's loop runs; otherwise None."""
        self._ahead_s, self._read_s, self._pid = 0.0, _monotonic(), os.getpid()
        self._epoch_s = _time() - _monotonic()
        self._suspended_s = _gettime(time.CLOCK_BOOTTIME) - _monotonic()
        self._loops = {}
        """By selector, when a waiting loop's next timer is due; -inf while the loop works."""
        self._jobs = {}
        """By its future's id, for how many polls a pool's job has run."""
        self._quiet_polls = JOB_WAKE_POLLS
        self._known_threads = set(threading.enumerate())
        self._has_subprocess = False

    def monotonic(self):
        if (held_s := self._held_s) is not None:
            return held_s
        if os.getpid() != self._pid:  # A forked child has no other thread, and may have inherited the lock.
            return _monotonic() + self._ahead_s
        with self._lock:
            previous_s, self._read_s = self._read_s, _monotonic()
            if self._loops and self._held_s is None:
                self._ahead_s -= max(0.0, self._read_s - previous_s - MAX_GAP_S)
            return self._read_s + self._ahead_s if self._held_s is None else self._held_s

    def boot(self):
        return self._suspended_s + self.monotonic()

    def wall(self):
        return self._epoch_s + self.monotonic()

    def sleep(self, seconds):
        """Sleep for real, for other threads' sake, and until the virtual time has passed too."""
        due_s = self.monotonic() + seconds
        _sleep(seconds)
        with self._lock:
            if self._held_s is not None:
                self._held_s = max(self._held_s, due_s)
        while (left_s := due_s - self.monotonic()) > 0:
            _sleep(left_s)

    def submit(self, submit, pool, /, *arguments, **options):
        future = submit(pool, *arguments, **options)
        with self._lock:
            self._known_threads |= _threads_of(pool)
            self._jobs[id(future)] = 0
        future.add_done_callback(self._finish_job)
        return future

    def _finish_job(self, future):
        with self._lock:
            del self._jobs[id(future)]
            self._quiet_polls = 0

    def start_process(self, start, /, *arguments, **options):
        self._has_subprocess = True
        start(*arguments, **options)

    def run_loop(self, run_forever, loop):
        selector, is_main = loop._selector, threading.current_thread() is threading.main_thread()
        selector.select = partial(self._select, selector, selector.select, is_main)
        with self._lock:
            self.monotonic()  # The time before a loop starts is no stall.
            self._known_threads.add(threading.current_thread())
            self._loops[selector] = -math.inf
            if is_main:
                self._held_s = self.monotonic()
        try:
            run_forever(loop)
        finally:
            with self._lock:
                del selector.select, self._loops[selector]
                if is_main:
                    self._read_s = _monotonic()
                    self._ahead_s, self._held_s = self._held_s - self._read_s, None

    def _select(self, selector, poll, is_main, timeout_s):
        due_s = self._loops[selector] = math.inf if timeout_s is None else self.monotonic() + timeout_s
        while True:
            left_s = due_s - self.monotonic()
            events = poll(min(left_s, 20 * POLL_S if self._held_s is None else POLL_S))
            with self._lock:
                if events or left_s <= 0:
                    self._loops[selector] = -math.inf
                    if self._held_s is not None:
                        self._held_s += ITERATION_S
                    return events
                if is_main:
                    self._advance()

    def _advance(self):
        readable = select.poll()
        for selector in self._loops:
            readable.register(selector, select.POLLIN)
        if self._quiet_polls < JOB_WAKE_POLLS or any(polls < JOB_POLLS for polls in self._jobs.values()):
            step_s = POLL_S / 10
        elif self._jobs or self._has_subprocess or not self._known_threads.issuperset(threading.enumerate()):
            step_s = POLL_S
        else:
            step_s = MAX_JUMP_S
            _wait_for_loopback()
        self._quiet_polls += 1
        self._jobs = {job: polls + 1 for job, polls in self._jobs.items()}
        if not readable.poll(0):
            self._held_s = max(self._held_s, min(self._held_s + step_s, *self._loops.values()))
