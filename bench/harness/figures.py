"""Benchmark result types, and their Markdown table of ratios, bounds and measured values."""

from __future__ import annotations

import argparse
import math
import os
import platform
import statistics
import sys
from collections.abc import Sequence
from pathlib import Path

import msgspec
import psutil

MAX_BUSY_CORES = 0.3


class Load(msgspec.Struct, frozen=True):
    """The result of a closed-loop run. `check()` raises if any request failed."""

    ops_per_s: float
    p50_ms: float
    p99_ms: float
    errors: int = 0
    worst_per_s: float = 0.0
    """The rate in the slowest two consecutive seconds."""

    def __str__(self) -> str:
        return f"{self.ops_per_s:,.0f}/s, p50 {self.p50_ms:.2f} ms, p99 {self.p99_ms:.2f} ms"

    def check(self) -> Load:
        if self.errors:
            raise RuntimeError(f"{self.errors} requests failed during the run; its figure would mean nothing")
        return self


class Footprint(msgspec.Struct, frozen=True):
    """A member's resident memory, and its CPU usage as a percentage of one core."""

    rss_mib: float
    cpu_percent: float


def median_load(loads: Sequence[Load]) -> Load:
    """Return the run with the median throughput. Percentiles of different runs cannot be combined."""
    return sorted(loads, key=lambda load: load.ops_per_s)[len(loads) // 2]


def footprint(pids: Sequence[int], seconds: float) -> Footprint:
    """Return the highest memory and the highest CPU usage among the processes, sampled over `seconds`."""
    processes = [psutil.Process(pid) for pid in pids]
    for process in processes:
        process.cpu_percent()
    psutil.cpu_percent(interval=seconds)
    return Footprint(
        rss_mib=max(process.memory_info().rss for process in processes) / 2**20,
        cpu_percent=max(process.cpu_percent() for process in processes),
    )


class Row(msgspec.Struct, frozen=True):
    """A row of the results table. `wanted` is the bound for the ratio to `peer`, or else for `ours`."""

    what: str
    ours: float
    unit: str
    peer: float | None = None
    wanted: float | None = None
    at_most: bool = False
    note: str = ""
    spread: tuple[float, float] | None = None
    """The lowest and the highest ratio of a round."""

    @property
    def ratio(self) -> float | None:
        return self.ours / self.peer if self.peer else None

    @property
    def reached(self) -> bool | None:
        value = self.ours if self.ratio is None else self.ratio
        if self.wanted is None:
            return None
        return value <= self.wanted if self.at_most else value >= self.wanted


def median(values: Sequence[float]) -> float:
    return float(statistics.median(values))


class Rounds:
    """Collects named measurements across rounds. Indexing by name returns the median."""

    def __init__(self) -> None:
        self._figures: dict[str, list[float]] = {}

    def note(self, name: str, value: float) -> None:
        print(f"{name}: {value:.4g}", file=sys.stderr, flush=True)
        self._figures.setdefault(name, []).append(value)

    def all(self, name: str) -> list[float]:
        return self._figures[name]

    def __getitem__(self, name: str) -> float:
        return median(self._figures[name])


def percentile(values: Sequence[float], percent: float) -> float:
    """Return the nearest-rank percentile of `values`."""
    return sorted(values)[max(math.ceil(len(values) * percent / 100), 1) - 1]


def machine(*more: str) -> str:
    """Describe the host's hardware, software and load average, followed by `more`."""
    facts = [
        f"{os.cpu_count()} cores",
        f"{psutil.virtual_memory().total / 2**30:.0f} GiB",
        platform.platform(),
        f"Python {platform.python_version()} ({Path(sys.executable).resolve()})",
        *more,
        f"load average before: {os.getloadavg()[0]:.1f}",
    ]
    return ", ".join(facts)


def _number(value: float | None) -> str:
    if value is None:
        return "-"
    return f"{value:,.0f}" if value >= 100 else f"{value:.2f}"


HEAD = "| | ratio | bound | raftos | peer | unit | |\n|---|---|---|---|---|---|---|"


def line(row: Row) -> str:
    """Format a row of the Markdown table whose header is HEAD."""
    sign = "<=" if row.at_most else ">="
    of_what = "x" if row.ratio is not None else f" {row.unit}".rstrip()
    wanted = "" if row.wanted is None else f"{sign} {row.wanted:g}{of_what}"
    ratio = "" if row.ratio is None else f"**{row.ratio:.2f}**"
    if row.spread:
        ratio += " ({:.2f} to {:.2f})".format(*row.spread)
    verdict = {True: "", False: " (missed)", None: ""}[row.reached]
    cells = (row.what, ratio, wanted + verdict, _number(row.ours), _number(row.peer), row.unit, row.note)
    return "| " + " | ".join(cells) + " |"


def parse_when_idle(parser: argparse.ArgumentParser) -> argparse.Namespace:
    """Parse a benchmark's arguments, print the load, and exit on a busy machine unless `--force` is given."""
    parser.add_argument("--force", action="store_true", help="run even if the machine is busy")
    arguments = parser.parse_args()
    busy_cores = sum(psutil.cpu_percent(2.0, percpu=True)) / 100  # The load average lags by a minute.
    print(f"load average {os.getloadavg()[0]:.2f}, {busy_cores:.2f} cores busy", file=sys.stderr)
    if busy_cores > MAX_BUSY_CORES and not arguments.force:
        sys.exit("the machine is busy, so the figures would be wrong; stop other work, or pass --force")
    return arguments
