"""Everything that the simulation replaces: clocks, randomness, threads, sockets, syncs and host probes."""

from __future__ import annotations

import errno
import gc
import os
import random
import subprocess
import threading
import time
import traceback
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest
import structlog

from raftos.agent.gpu_sampler import GpuSampler
from raftos.agent.load_sampler import LoadSampler
from raftos.agent.ports import PORTS, PortReservations
from raftos.agent.settings import Settings
from raftos.agent.supervisor_client import SupervisorClient
from raftos.api.http.connection import Connection
from raftos.api.routes.watch import Watcher
from raftos.client.http import watchdog
from raftos.client.http.batcher import _Flight
from raftos.client.replicated.threads import DaemonPool
from raftos.consensus import disk, driver
from raftos.consensus.links import transport
from raftos.node import agent, local_agent
from raftos.rpc.agents import About
from raftos.state.domains.agents import ISOLATED
from raftos.state.domains.tasks import CORE
from tests import virtual_time
from tests.simulation.system import supervisor

NODE_CPU = 2 * CORE
BLOCKS = 2**24
FILESYSTEM = os.statvfs_result((4096, 4096, *[BLOCKS] * 6, 0, 255))
FULL_FILESYSTEM = os.statvfs_result((4096, 4096, BLOCKS, 0, 0, *[BLOCKS] * 3, 0, 255))


@contextmanager
def replaced(runtime):
    logging, state = structlog.get_config(), random.getstate()
    with pytest.MonkeyPatch.context() as patch, virtual_time.using(runtime):
        for group in (_randomness, _threads, _host):
            for owner, name, value in group(runtime):
                patch.setattr(owner, name, value)
        structlog.configure([partial(_log, runtime)], structlog.make_filtering_bound_logger("info"))
        random.seed(runtime.random.random())
        gc.disable()  # Finalizers would run at arbitrary points.
        try:
            yield patch
        finally:
            gc.enable()
            random.setstate(state)
            structlog.configure(**logging)


def _log(runtime, _logger, _level, fields):
    """Trace a log line. A traceback means that shipped code caught a bug of its own."""
    if not runtime.current.is_killed:
        stack = traceback.format_exc() if fields.get("exc_info") else fields.get("traceback")
        runtime.note(fields["event"], *(f"{key}={fields[key]}" for key in fields if key != "event"))
        runtime.require(not stack, f"{runtime.current.name} logged: {fields['event']}\n{stack}")
    raise structlog.DropEvent


def _randomness(runtime):
    entropy = random.Random(runtime.random.random())
    yield os, "urandom", entropy.randbytes
    yield random, "_urandom", entropy.randbytes
    yield driver, "random", SimpleNamespace(Random=lambda: random.Random(entropy.random()))
    for kind in (Connection, Watcher, _Flight):
        yield kind, "__hash__", lambda self: runtime.serial_of(self)  # noqa: PLW0108 - must bind as a method


def _threads(runtime):
    result = Future.result

    def submit(*arguments, **options):
        return runtime.current.submit(*arguments, **options)

    def wait(future, timeout=None):
        while not future.done() and runtime.current.run_job():
            pass
        return result(future, 0)

    def finish_jobs(*_arguments, **_options):
        while runtime.current.run_job():
            pass

    def forbid(*_arguments, **_options):
        runtime.require(
            False, "a thread or subprocess is not simulated:\n" + "".join(traceback.format_stack())
        )
        raise RuntimeError("not simulated")

    yield ThreadPoolExecutor, "submit", staticmethod(submit)
    yield ThreadPoolExecutor, "shutdown", finish_jobs
    yield DaemonPool, "submit", staticmethod(submit)
    yield Future, "result", wait
    yield threading.Thread, "start", forbid
    yield subprocess, "Popen", forbid
    # The journal has a thread and a queue of its own.
    thread = SimpleNamespace(start=lambda: None, join=lambda: runtime.current.run_journal_jobs())  # noqa: PLW0108
    jobs = SimpleNamespace(put=lambda job: job and runtime.current.submit_journal_job(job))
    yield disk, "threading", SimpleNamespace(Thread=lambda **_: thread, Lock=threading.Lock)
    yield disk, "_wait_for", lambda _lock, timeout_s: runtime.current.wait_for_journal(timeout_s)
    yield disk, "queue", SimpleNamespace(SimpleQueue=lambda: jobs)
    yield driver, "Disk", partial(disk.Disk, clock=lambda: runtime.current.sync_wait_s)


def _host(runtime):
    def sync(descriptor):
        if not runtime.current.is_killed:
            runtime.current.wait_for_sync()
            runtime.current.host.disk.sync(Path(f"/proc/self/fd/{descriptor}"))

    def write_unless_full(*arguments, write=os.pwrite):
        if runtime.current.host.disk.is_full:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        return write(*arguments)

    def settings_of(config, data, endpoint, _access):
        about = About(
            config.name, endpoint, "simulated", {"cpu": NODE_CPU}, {ISOLATED: "yes", **config.labels}
        )
        address = runtime.current.host.address
        holder = f"{address}-{runtime.current.host.boots}"
        return Settings(
            id=config.member_id, about=about, work=data / "agent/work", advertised=address, holder=holder
        )

    async def sample_gpus(_self):
        """There are none."""

    yield time, "perf_counter", runtime.monotonic
    yield time, "thread_time", lambda: 0.0
    yield os, "fsync", sync
    yield os, "fdatasync", sync
    yield os, "statvfs", lambda _path: FULL_FILESYSTEM if runtime.current.host.disk.is_full else FILESYSTEM
    yield os, "pwrite", write_unless_full
    yield watchdog, "traffic", lambda endpoint: b"%d" % endpoint.moved_bytes
    yield transport, "bind", runtime.network.bind
    yield SupervisorClient, "_connect", supervisor.connect
    yield PortReservations, "reserve", lambda _, names: {name: random.choice(PORTS) for name in names}
    yield local_agent, "settings_of", settings_of
    yield agent, "settings_of", settings_of
    yield GpuSampler, "run", sample_gpus
    yield LoadSampler, "sample", lambda self: self._load.update(cpu_percent=0, memory_percent=0)
