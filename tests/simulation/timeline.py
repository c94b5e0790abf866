"""Virtual time: one event queue, one random generator for every choice, and one trace.

Events are ordered by time and then by insertion, so a seed determines the whole run. The hash of all trace
lines is the run's fingerprint.
"""

from __future__ import annotations

import hashlib
import heapq
import itertools
from collections import Counter
from collections.abc import Callable
from random import Random

from tests.simulation.history import Violation


class Timeline:
    """The simulation's clock and event queue."""

    def __init__(self, seed: int, *, trace: bool = False) -> None:
        self.random = Random(seed)
        self.began = self.now = 1000.0
        self._queue: list[tuple[float, int, Callable[[], object]]] = []
        self._order = itertools.count()
        self._digest = hashlib.blake2b(digest_size=16)
        self._trace = trace
        self.happened: Counter[str] = Counter()
        """Counts of notable occurrences, such as snapshot installs, by label."""

    def after(self, delay: float, event: Callable[[], object]) -> None:
        heapq.heappush(self._queue, (self.now + delay, next(self._order), event))

    def run(self, duration: float) -> None:
        end = self.now + duration
        while self._queue and self._queue[0][0] <= end:
            self._next()
        self.now = end

    def run_until(
        self, condition: Callable[[], bool], limit: float, what: str, *, since: float | None = None
    ) -> None:
        """Run until the condition holds. Raises Violation `limit` seconds after `since`, by default now."""
        end = (self.now if since is None else since) + limit
        while not condition():
            if not self._queue or self._queue[0][0] > end:
                raise Violation(f"{what} did not happen within {limit} s")
            self._next()

    def _next(self) -> None:
        at, _, event = heapq.heappop(self._queue)
        self.now = max(self.now, at)
        event()

    def note(self, *facts: object) -> None:
        """Append a line to the trace."""
        line = f"{self.now:.6f} " + " ".join(map(str, facts))
        self._digest.update(line.encode())
        if self._trace:
            print(line)

    @property
    def fingerprint(self) -> str:
        return self._digest.hexdigest()
