"""Lists the processes of this host for `raftos ps`.

psutil measures CPU usage between consecutive samples. If the last sample is too old, two are taken a moment
apart. Sampling a few hundred processes blocks for milliseconds, so it runs in a thread, under a lock.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Mapping

import psutil

from raftos.rpc.machines import ListProcesses, Process

MIN_SAMPLE_INTERVAL_S = 0.2
MAX_SAMPLE_AGE_S = 5.0

ORDER: dict[str, Callable[[Process], float]] = {
    "cpu": lambda process: -process.cpu_percent,
    "memory": lambda process: -process.memory_bytes,
    "pid": lambda process: process.pid,
}


class Processes:
    def __init__(self, node: str) -> None:
        self._node = node
        self._lock = threading.Lock()
        self._sampled_s = -MAX_SAMPLE_AGE_S
        self._seen: list[Process] = []

    def list(self, wanted: ListProcesses, tasks: Mapping[int, str]) -> list[Process]:
        """Return the host's processes, sorted and limited as requested. `tasks` maps pids to task ids."""
        with self._lock:
            if time.monotonic() - self._sampled_s > MAX_SAMPLE_AGE_S:
                self._sample(tasks)
                time.sleep(MIN_SAMPLE_INTERVAL_S)
            if time.monotonic() - self._sampled_s >= MIN_SAMPLE_INTERVAL_S:
                self._sample(tasks)
            return sorted(self._seen, key=ORDER[wanted.sort])[: wanted.limit]

    def _sample(self, tasks: Mapping[int, str]) -> None:
        """Take a snapshot of the host's processes. `tasks` maps pids to task ids."""
        self._sampled_s = time.monotonic()
        self._seen = [
            Process(
                node=self._node,
                pid=process.pid,
                name=process.info["name"] or "",
                user=process.info["username"] or "",
                cpu_percent=process.info["cpu_percent"] or 0.0,
                memory_bytes=process.info["memory_info"].rss if process.info["memory_info"] else 0,
                task=tasks.get(process.pid),
            )
            for process in psutil.process_iter(["name", "username", "cpu_percent", "memory_info"])
        ]
