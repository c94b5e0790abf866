"""Times two trials in turns, and makes a row of their medians.

A trial prepares its input, does the work inside `with watch:`, and then checks the result with `expect`.
"""

from __future__ import annotations

import os
import reprlib
import resource
import subprocess
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any

import psutil

from bench.harness.figures import Row, median

DEADLINE_S = 300
"""For one program. The slowest takes seconds."""
ROW_BUDGET_S = 1.0
"""A row starts no further round after this long, so that the survey takes minutes."""
MAX_ROUNDS = 5


class WrongResult(Exception):
    """A trial's work did not have the expected effect, so its time means nothing."""


def expect(found: object, wanted: object) -> None:
    if found != wanted:
        raise WrongResult(f"found {reprlib.repr(found)}, expected {reprlib.repr(wanted)}")


@contextmanager
def deadline(process: subprocess.Popen[Any]) -> Iterator[None]:
    """Kill the process if the block fails or hangs. `wait(timeout)` polls, which would add to the time."""
    timer = threading.Timer(DEADLINE_S, process.kill)
    timer.start()
    try:
        yield
    except BaseException:
        process.kill()
        raise
    finally:
        timer.cancel()


def _own_cpu_s() -> float:
    usages = map(resource.getrusage, (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN))
    return sum(usage.ru_utime + usage.ru_stime for usage in usages)


class Stopwatch:
    """Measures a block's elapsed time, and the CPU time of this process, the members and all descendants."""

    def __init__(self, member_pids: Sequence[int]) -> None:
        self._members = [psutil.Process(pid) for pid in member_pids]
        self.elapsed_s: list[float] = []
        self.cpu_s: list[float] = []
        self._began_s = 0.0
        self._cpu_before_s = 0.0

    def __enter__(self) -> None:
        os.sync()  # The block must not pay for the writes that prepared it.
        self._cpu_before_s = self._others_cpu_s()
        self._cpu_before_s += _own_cpu_s()
        self._began_s = time.perf_counter()

    def __exit__(self, *_: object) -> None:
        self.elapsed_s.append(time.perf_counter() - self._began_s)
        own_s = _own_cpu_s()
        self.cpu_s.append(own_s + self._others_cpu_s() - self._cpu_before_s)

    def _others_cpu_s(self) -> float:
        processes = set(self._members)
        for parent in (psutil.Process(), *self._members):
            processes.update(parent.children(recursive=True))
        total_s = 0.0
        for process in processes:
            with suppress(psutil.NoSuchProcess):
                times = process.cpu_times()
                total_s += times.user + times.system + times.children_user + times.children_system
        return total_s


Trial = Callable[[Stopwatch], None]


def compare(what: str, trials: tuple[Trial, Trial], member_pids: Sequence[int], rounds: int | None) -> Row:
    """Return the row for raftos's trial and its peer's. Without `rounds`, repeat while the budget lasts."""
    ours = Stopwatch(member_pids)
    peer = Stopwatch(member_pids)
    sides = list(zip(trials, (ours, peer), strict=True))
    stop_s = time.perf_counter() + ROW_BUDGET_S
    for _ in range(rounds or MAX_ROUNDS):
        for trial, watch in sides:
            trial(watch)
        sides.reverse()
        if rounds is None and time.perf_counter() > stop_s:
            break
    ratios = [own_s / other_s for own_s, other_s in zip(ours.elapsed_s, peer.elapsed_s, strict=True)]
    return Row(
        what=what,
        ours=median(ours.elapsed_s) * 1000,
        unit="ms",
        peer=median(peer.elapsed_s) * 1000,
        at_most=True,
        note=f"CPU {median(ours.cpu_s) * 1000:,.0f} and {median(peer.cpu_s) * 1000:,.0f} ms",
        spread=(min(ratios), max(ratios)) if len(ratios) > 1 else None,
    )
