"""Starts the processes of `worker.py`, and measures them together."""

from __future__ import annotations

import json
import time
from pathlib import Path

from bench.harness.figures import Load, percentile
from bench.harness.raftos_cluster import Raftos
from bench.harness.worker import Order


class WorkerPool:
    """The workers have the cluster's version of the SDK. `close()` stops them."""

    def __init__(self, cluster: Raftos, size: int) -> None:
        self.processes = [cluster.start_script(Path(__file__).with_name("worker.py")) for _ in range(size)]

    def load(self, kind: str, address: str, count: int, seconds: float, pause_s: float = 0) -> Load:
        """Let `count` workers connect, and then run for some seconds. No call may fail."""
        self.run(Order(kind, address, 0, 0), count)
        times_ms = self.run(Order(kind, address, time.time() + seconds, pause_s), count)
        return Load(len(times_ms) / seconds, percentile(times_ms, 50), percentile(times_ms, 99))

    def run(self, order: Order, count: int) -> list[float]:
        """Send an order to `count` workers, and return the times of all their calls in ms."""
        for process in self.processes[:count]:
            print(json.dumps(order), file=process.stdin, flush=True)
        times_ms = []
        for process in self.processes[:count]:
            assert process.stdout is not None
            times_ms += json.loads(process.stdout.readline())
        return times_ms

    def close(self) -> None:
        for process in self.processes:
            process.kill()
            process.communicate()
