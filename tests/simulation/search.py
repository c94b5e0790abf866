"""Runs many seeds on a process pool. Outcomes come in seed order, and do not depend on the worker.

A worker runs one seed at a time, because PySyncObj's clock and some limits are module globals. No state
carries over to the next seed.
"""

from __future__ import annotations

import logging
import os
import sys
import threading
import time
import traceback
from collections import Counter
from collections.abc import Iterable, Iterator
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass, field
from functools import partial
from hashlib import blake2b
from multiprocessing import get_context

import structlog

from raftos.consensus.raft.guard import Rules
from tests.simulation.care import Care
from tests.simulation.history import Violation
from tests.simulation.run import Report, simulate


@dataclass(frozen=True)
class Settings:
    """The settings shared by all seeds of one search."""

    rules: Rules = field(default_factory=Rules)
    care: Care = field(default_factory=Care)
    members: int | None = None
    trace: bool = False


@dataclass(frozen=True)
class Outcome:
    """The result of one seed: a report, or an error message in `wrong`."""

    seed: int
    report: Report | None
    wrong: str
    processor_s: float


def silence() -> None:
    """Disable the members' logging."""
    logging.disable(logging.CRITICAL)
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.CRITICAL))


def run(settings: Settings, seed: int) -> Outcome:
    """Run one seed in this process. Any exception counts as a failure, not only Violation."""
    began = time.process_time()
    report, wrong = None, ""
    try:
        report = simulate(
            seed,
            rules=settings.rules,
            care=settings.care,
            members=settings.members,
            trace=settings.trace,
        )
    except Violation as violation:
        wrong = str(violation)
    except Exception:  # noqa: BLE001 - report the seed whatever the code under test raises
        wrong = traceback.format_exc()
    return Outcome(seed, report, wrong, time.process_time() - began)


def _init_worker(parent: int) -> None:
    """Initialize a pool worker: disable logging, and exit when the parent process dies."""

    def watch() -> None:
        while os.getppid() == parent:
            time.sleep(1.0)
        os._exit(1)

    silence()
    threading.Thread(target=watch, daemon=True).start()


def search(seeds: Iterable[int], settings: Settings, jobs: int) -> Iterator[Outcome]:
    """Yield the outcomes in seed order, stopping after the first failure."""
    if jobs == 1:
        for seed in seeds:
            yield (outcome := run(settings, seed))
            if outcome.wrong:
                return
        return
    # A worker exits when this process is no longer its parent, which under a fork server it never is.
    with ProcessPoolExecutor(
        jobs, get_context("fork"), initializer=_init_worker, initargs=(os.getpid(),)
    ) as pool:
        try:
            for outcome in pool.map(partial(run, settings), seeds):
                yield outcome
                if outcome.wrong:
                    return
        finally:
            pool.shutdown(cancel_futures=True)


class Summary:
    """The totals of all seeds that passed."""

    def __init__(self) -> None:
        self.seeds = 0
        self.virtual_s = self.processor_s = 0.0
        self._counts: Counter[str] = Counter()
        self._faults: Counter[str] = Counter()
        self._digest = blake2b(digest_size=16)

    def add(self, outcome: Outcome) -> None:
        report = outcome.report
        assert report is not None
        self.seeds += 1
        self.virtual_s += report.virtual_s
        self.processor_s += outcome.processor_s
        self._counts.update(report.counts)
        self._faults.update(report.faults)
        self._digest.update(report.fingerprint.encode())

    def lines(self) -> Iterator[str]:
        """Yield the summary's lines: fault counts, operation counts, speed and the trace hash."""
        for name, count in self._faults.most_common():
            yield f"{count:8} {name}"
        yield ", ".join(f"{count} {what}" for what, count in self._counts.items())
        factor = self.virtual_s / max(self.processor_s, 0.001)
        yield (
            f"{self.virtual_s:.0f} virtual seconds in {self.processor_s:.1f} s of processor time: "
            f"{factor:.0f} times as fast as real time"
        )
        yield f"trace {self._digest.hexdigest()}"


def command(outcome: Outcome, settings: Settings, without: str | None) -> str:
    """The command line that reproduces an outcome."""
    members = f" --members {settings.members}" if settings.members else ""
    left_out = f" --without {without}" if without else ""
    return f"{sys.executable} -m tests.simulation --seed {outcome.seed}{members}{left_out} --trace"
