"""Shares the time that one event loop iteration spends on parsing HTTP/2 among all connections."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable

ITERATION_S = 0.01
"""Serving the parsed calls takes up to about four times as long again."""


class ParseQueue:
    def __init__(self) -> None:
        self._parsers: dict[Callable[[], bool], None] = {}
        self._left_s: float | None = None
        """None if nothing was parsed in this iteration."""

    def run(self, parse: Callable[[], bool]) -> None:
        """Call `parse`, in turn with the others and immediately if there is time, until it returns False."""
        self._parsers[parse] = None
        self._work()

    def _work(self) -> None:
        if self._left_s is None:
            self._left_s = ITERATION_S
            asyncio.get_running_loop().call_soon(self._next_iteration)
        while self._parsers and self._left_s > 0:
            parse = next(iter(self._parsers))
            began_s = time.monotonic()
            del self._parsers[parse]
            if parse():
                self._parsers[parse] = None
            self._left_s -= time.monotonic() - began_s

    def _next_iteration(self) -> None:
        self._left_s = None
        if self._parsers:
            self._work()
