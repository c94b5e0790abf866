"""What a failed test shows of its clusters: the faults in order, and the end of each node's log."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from pathlib import Path

from raftos.dev import logs
from raftos.dev.cluster import DevCluster
from raftos.errors import RaftosError

LOG_LINES = 20
MAX_STOPPED = 8

Section = tuple[str, str]
"""A title and its text."""

_running: list[Report] = []
_stopped: deque[list[Section]] = deque(maxlen=MAX_STOPPED)
"""A `with` block inside a test deletes its cluster before pytest sees the failure."""


class Report:
    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._faults: list[str] = []

    def add_fault(self, fault: str) -> None:
        self._faults.append(f"{datetime.now(UTC):%H:%M:%S} {fault}")

    def sections(self) -> Iterator[Section]:
        yield "raftos faults", "\n".join(self._faults) or "none"
        try:
            cluster = DevCluster.open(self._directory)
            for node in cluster.machines:
                lines = logs.last_lines(cluster.home(node).log_file, LOG_LINES)
                yield (
                    f"raftos log of {node.name} ({cluster.state(node)})",
                    "\n".join(map(logs.readable, lines)),
                )
        except (OSError, RaftosError) as error:  # An error in a hook would end the whole pytest run.
            yield "raftos logs", f"cannot read them: {error}"


@contextmanager
def reporting(directory: Path) -> Iterator[Report]:
    """Include the cluster in `all_sections`, during the block and afterwards until `forget_stopped`."""
    report = Report(directory)
    _running.append(report)
    try:
        yield report
    finally:
        _running.remove(report)
        _stopped.append(list(report.sections()))


def all_sections() -> Iterator[Section]:
    clusters = [*_stopped, *(list(each.sections()) for each in _running)]
    for number, sections in enumerate(clusters, 1):
        suffix = f", cluster {number}" if len(clusters) > 1 else ""
        yield from ((title + suffix, text) for title, text in sections)


def forget_stopped() -> None:
    _stopped.clear()
