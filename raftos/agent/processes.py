"""The processes of this machine, as `raftos ps` shows them.

The share of a processor is measured from one look to the next: psutil remembers each process. If the last
look was long ago, there are two, a moment apart. A look takes milliseconds for a few hundred processes, so
it is for a thread, and for one at a time.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Mapping

import psutil

from raftos.rpc.machines import ListProcesses, Process

MOMENT_S = 0.2
LONG_AGO_S = 5.0

ORDER: dict[str, Callable[[Process], float]] = {
    "cpu": lambda process: -process.cpu_percent,
    "memory": lambda process: -process.memory_bytes,
    "pid": lambda process: process.pid,
}


class Processes:
    def __init__(self, node: str) -> None:
        self._node = node
        self._looking = threading.Lock()
        self._looked_s = -LONG_AGO_S
        self._seen: list[Process] = []

    def list(self, wanted: ListProcesses, tasks: Mapping[int, str]) -> list[Process]:
        """The processes there are; `tasks` says by pid which of them belong to one."""
        with self._looking:
            if time.monotonic() - self._looked_s > LONG_AGO_S:
                self._look(tasks)
                time.sleep(MOMENT_S)
            if time.monotonic() - self._looked_s >= MOMENT_S:
                self._look(tasks)
            return sorted(self._seen, key=ORDER[wanted.sort])[: wanted.limit]

    def _look(self, tasks: Mapping[int, str]) -> None:
        self._looked_s = time.monotonic()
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
