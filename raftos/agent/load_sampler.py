"""Samples this host's CPU, memory and network load, and free disk space.

The daemon calls `sample` periodically. `load` returns the last sample, so a status request never waits for a
measurement. CPU and network figures are averages since the previous sample.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress

import psutil

SAMPLE_INTERVAL_S = 2.0


class LoadSampler:
    def __init__(self, data_dir: str | None = None, *, encrypted: bool = False) -> None:
        self._fixed = {"disk_encrypted": 1} if encrypted else {}
        self._data_dir = data_dir
        psutil.cpu_percent(interval=None)  # The first call only starts the measurement.
        self._own = psutil.Process()
        self._own.cpu_percent(interval=None)
        self._network = psutil.net_io_counters()
        self._sampled_s = time.monotonic()
        self._load: dict[str, int | float] = {}
        self._count_tasks: Callable[[], int] | None = None
        self.sample()

    def load(self) -> dict[str, int | float]:
        """The last sample and the number of running tasks. CPU percentages are 0 to 100 over all cores.

        `daemon_percent` is the CPU usage of the daemon itself.
        """
        running = self._count_tasks() if self._count_tasks else 0
        return {"tasks_running": running, **self._load, **self._fixed}

    def count_tasks_with(self, count: Callable[[], int]) -> None:
        """Set the function that returns the number of running tasks, once the node has an agent."""
        self._count_tasks = count

    def sample(self) -> None:
        """Take a sample, which needs about 200 microseconds."""
        before = self._network
        before_s = self._sampled_s
        self._network = psutil.net_io_counters()
        self._sampled_s = time.monotonic()
        elapsed_s = max(self._sampled_s - before_s, 0.1)
        # The kernel counts CPU time in 10 ms ticks, so a very short interval can yield far more than 100%.
        daemon_percent = min(self._own.cpu_percent(interval=None) / (psutil.cpu_count() or 1), 100.0)
        self._load = {
            "cpu_percent": psutil.cpu_percent(interval=None),
            "memory_percent": psutil.virtual_memory().percent,
            "received_bytes_per_s": int((self._network.bytes_recv - before.bytes_recv) / elapsed_s),
            "sent_bytes_per_s": int((self._network.bytes_sent - before.bytes_sent) / elapsed_s),
            "daemon_percent": round(daemon_percent, 1),
        }
        if self._data_dir is not None:
            # On error, omit the disk figures; a failing disk is reported when a write fails.
            with suppress(OSError):
                disk = psutil.disk_usage(self._data_dir)
                self._load |= {"disk_free_bytes": disk.free, "disk_total_bytes": disk.total}
