"""Named counters."""

from __future__ import annotations

from raftos.client.blocking import Blocking, blocking
from raftos.client.core import Core
from raftos.state.domains.counters import Add, Counter, Get


class AsyncCounters:
    """`client.counters`: named counters."""

    def __init__(self, core: Core) -> None:
        self._core = core

    async def add(self, name: str, amount: int = 1) -> Counter:
        """Add an amount to a counter. Raises Conflict if it would be negative, and LimitReached."""
        return await self._core.command(Add(name, amount), Counter)

    async def get(self, name: str, *, stale: bool = False) -> Counter:
        """Get a counter's value; 0 if it was never changed."""
        return await self._core.query(Get(name), Counter, stale=stale)


class BlockingCounters(Blocking):
    """`client.counters`: named counters."""

    add = blocking(AsyncCounters.add)
    get = blocking(AsyncCounters.get)
