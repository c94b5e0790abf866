"""The other users of a cluster under load: a light writer, tasks and services."""

from __future__ import annotations

import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path

import psutil

from bench.harness.raftos_cluster import Raftos
from raftos.errors import RaftosError

TASKS = 6
WRITE_INTERVAL_S = 0.05
START_TIMEOUT_S = 60.0


@dataclass
class Writes:
    latencies_ms: list[float] = field(default_factory=list)
    failures: Counter[str] = field(default_factory=Counter)


@contextmanager
def light_writer(write: Callable[[], object]) -> Iterator[Writes]:
    """Write on a thread, with a pause after each write. The result is complete after the block."""
    writes = Writes()
    done = threading.Event()

    def run() -> None:
        while not done.wait(WRITE_INTERVAL_S) or not writes.latencies_ms:
            began_s = time.monotonic()
            try:
                write()
            except RaftosError as error:
                writes.failures[error.code] += 1
            writes.latencies_ms.append((time.monotonic() - began_s) * 1000)

    with ThreadPoolExecutor(1) as thread:
        running = thread.submit(run)
        try:
            yield writes
        finally:
            done.set()
        running.result()


def start_sleepers(cluster: Raftos, pid_file: Path, options: Sequence[str]) -> list[psutil.Process]:
    """Start tasks and a singleton, both with `options`, and a service. Return their processes."""
    command = ("--cpu", "0.01", "--", "sh", "-c", f"echo $$ >> {pid_file}; exec sleep 3600")
    pid_file.touch()
    cluster.cli("task", "submit", "--count", str(TASKS), *options, *command)
    cluster.cli("service", "run", "singleton", "--singleton", *options, *command)
    cluster.cli("service", "run", "db", "--volume", "db", *command)
    deadline = time.monotonic() + START_TIMEOUT_S
    while len(pids := pid_file.read_text().split()) < TASKS + 2:
        if time.monotonic() > deadline:
            raise TimeoutError(f"only {len(pids)} bystanders started within {START_TIMEOUT_S:g} s")
        time.sleep(0.05)
    return [psutil.Process(int(pid)) for pid in pids]


def is_alive(process: psutil.Process) -> bool:
    with suppress(psutil.NoSuchProcess):
        return process.is_running() and process.status() != psutil.STATUS_ZOMBIE
    return False
