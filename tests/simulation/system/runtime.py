"""Simulated processes: each has its own asyncio loop and clock, and all take turns on one thread.

A run depends only on its seed and PYTHONHASHSEED. So threads' jobs run inline after a random delay, and
objects that would hash by their address hash by a serial number.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import math
import sys
import traceback
from collections import deque
from contextlib import suppress
from hashlib import blake2b
from random import Random
from types import SimpleNamespace

from tests.simulation.history import Violation

EPOCH_S = 1_800_000_000
UPTIME_S = 1000
ITERATION_S = 2e-5
MAX_RUN_S = 600


class Runtime:
    """The true time, the processes, the random generator and the trace of one run."""

    def __init__(self, seed, *, trace=False):
        self.random = Random(seed)
        self.now_s = 0.0
        self.processes = []
        self.current = None
        self.network = None
        self.violations = []
        self.digest = blake2b(digest_size=8)
        self._trace = trace
        self._serials = {}

    def monotonic(self):
        return self.current.time()

    boot = monotonic

    def wall(self):
        return EPOCH_S + self.now_s + self.current.stalled_s

    def serial_of(self, value):
        """Number an object, and retain it so that its address is not reused."""
        return self._serials.setdefault(id(value), (len(self._serials), value))[0]

    def note(self, *words):
        line = " ".join(map(str, (f"{self.now_s:9.4f}", self.current.name, *words)))
        if self._trace:
            print(line)

    def require(self, condition, message):
        """End the run unless the condition holds. Shipped code could swallow an exception."""
        if not condition:
            self.violations.append(f"at {self.now_s:.4f} s: {message}")

    def run_until(self, condition):
        deadline_s = self.now_s + MAX_RUN_S
        while not condition():
            process = min(self.processes, key=Process.due_s)
            self.now_s = max(self.now_s, process.due_s())
            if self.now_s > deadline_s:
                raise Violation(f"the run did not end within {MAX_RUN_S} s")
            self.current = process
            self.digest.update(f"{self.now_s} {process.name}".encode())
            process.step()
            if self.violations:
                first, self.violations = self.violations[0], []
                raise Violation(first)


class _Future(asyncio.Future):
    def __hash__(self):
        return self.get_loop().runtime.serial_of(self)


class _Task(asyncio.Task):
    __hash__ = _Future.__hash__


class Process(asyncio.BaseEventLoop):
    """A process on a host. Its clock runs at `host.clock_rate` times the true speed."""

    def __init__(self, runtime, host, name=None):
        super().__init__()
        self.runtime, self.host, self.name = runtime, host, name or host.name
        self.is_killed = False
        self.resume_s = 0.0
        """The true time before which the process does not run."""
        self.stalled_s = 0.0
        """How long the current iteration has waited for the disk."""
        self.sync_wait_s = 0.0
        """How long all threads have waited for the disk."""
        self._jobs, self._is_in_job = deque(), False
        self._journal_jobs = deque()
        self._tasks = {}
        self._selector = SimpleNamespace(select=lambda _timeout: ())
        self.set_task_factory(Process._new_task)
        runtime.processes.append(self)

    def time(self):
        return self.local_s(self.runtime.now_s + self.stalled_s)

    def local_s(self, true_s):
        return UPTIME_S + true_s * self.host.clock_rate

    def due_s(self):
        if self._ready:
            return self.resume_s
        if self._scheduled:
            return max(self.resume_s, (self._scheduled[0].when() - UPTIME_S) / self.host.clock_rate)
        return math.inf

    def step(self):
        hooks = sys.get_asyncgen_hooks()
        sys.set_asyncgen_hooks(self._asyncgen_firstiter_hook, self._asyncgen_finalizer_hook)
        asyncio._set_running_loop(self)
        try:
            self._run_once()
        finally:
            asyncio._set_running_loop(None)
            sys.set_asyncgen_hooks(*hooks)
        self.resume_s, self.stalled_s = self.runtime.now_s + self.stalled_s + ITERATION_S, 0.0
        if self.is_killed and not (self._tasks or self._ready or self._jobs):
            self.runtime.processes.remove(self)
            self.close()

    def start(self, coroutine):
        """Run the process's main coroutine. An exception fails the run."""

        def on_done(task):
            if not task.cancelled() and (error := task.exception()):
                self.call_exception_handler({"message": "exited", "exception": error})

        self.main = self.create_task(coroutine)
        self.main.add_done_callback(on_done)
        return self

    def kill(self):
        """Cut the process off. It unwinds unobserved, which closes its real descriptors."""

        def cancel_all():
            for task in list(self._tasks):
                task.cancel()
            self.call_later(1, cancel_all)

        if not self.is_killed:
            self.runtime.network.disconnect(self)
            self.is_killed, self.resume_s = True, 0.0
            self.call_soon(self.main.cancel)
            self.main.add_done_callback(lambda _: cancel_all())

    def call_exception_handler(self, context):
        if not self.is_killed:
            error = context.get("exception")
            self.runtime.note(*traceback.format_exception(error))
            self.runtime.require(False, f"{self.name}: {context['message'].partition('(')[0]}: {error!r}")

    # Threads.

    def submit(self, function, /, *arguments, **options):
        future = concurrent.futures.Future()
        self._jobs.append((future, lambda: function(*arguments, **options)))
        self.call_later(self.runtime.random.expovariate(2000) + self.host.sync_s, self.run_job)
        return future

    def run_job(self):
        """Run the oldest job, and return whether there was one."""
        if not self._jobs:
            return False
        future, job = self._jobs.popleft()
        was_in_job, self._is_in_job = self._is_in_job, True
        if future.set_running_or_notify_cancel():
            try:
                future.set_result(job())
            except Exception as error:  # noqa: BLE001 - raised where the result is awaited
                future.set_exception(error)
        self._is_in_job = was_in_job
        return True

    def submit_journal_job(self, job):
        """The journal has a thread of its own, so a wait for another job does not end its sync early."""
        delay_s = self.runtime.random.expovariate(2000) + self.host.sync_s
        self._journal_jobs.append((job, self.call_later(delay_s, self.run_journal_jobs)))

    def run_journal_jobs(self):
        was_in_job, self._is_in_job = self._is_in_job, True
        while self._journal_jobs:
            job, timer = self._journal_jobs.popleft()
            timer.cancel()
            job()
        self._is_in_job = was_in_job

    def wait_for_journal(self, timeout_s):
        self.stalled_s += min(self.host.sync_s, timeout_s)
        if self.host.sync_s <= timeout_s:
            self.run_journal_jobs()

    def wait_for_sync(self):
        """A sync blocks the loop, unless it is part of a job, which was delayed instead."""
        self.sync_wait_s += self.host.sync_s
        if not self._is_in_job:
            self.stalled_s += self.host.sync_s

    # The rest of asyncio's interface.

    def create_future(self):
        return _Future(loop=self)

    def _new_task(self, coroutine, **options):
        task = _Task(coroutine, loop=self, **options)
        self._tasks[task] = None
        task.add_done_callback(self._tasks.pop)
        return task

    async def create_connection(self, protocol_factory, host, port, *, ssl=None):
        assert not ssl, "TLS is not simulated"
        if not host[0].isdigit():  # As asyncio does, try the addresses of a name in order.
            *others, host = [address[0] for *_, address in await self.getaddrinfo(host, port)]
            for other in others:
                with suppress(OSError):
                    return await self.create_connection(protocol_factory, other, port)
        return await self.runtime.network.connect(self, protocol_factory, (host, port))

    async def sock_accept(self, listener):
        endpoint = await listener.backlog.get()
        return endpoint, endpoint.get_extra_info("peername")

    async def connect_accepted_socket(self, protocol_factory, endpoint):
        return endpoint.attach(protocol_factory())

    def add_signal_handler(self, *_):
        """No signals are sent."""

    def _process_events(self, _events):
        """There are no descriptors."""

    def _write_to_self(self):
        """There is no other thread to wake."""
