"""Lets a wait for work outlast an outage of the cluster.

A wait has **begun** once the cluster has answered one of its queries. From then on, its queries and streams
are retried until the wait's own deadline, instead of the client's timeout. Anything else is repeated only
if it is idempotent, and goes through `Core.repeatable`.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AbstractContextManager, aclosing, contextmanager, suppress
from contextvars import ContextVar
from functools import wraps
from typing import Any, ParamSpec, TypeVar, cast

from raftos.common.textinput import warn
from raftos.errors import RaftosError, Unavailable

RETRY_S = 0.2
"""A query usually fails only after the client's timeout, so this pause rarely matters."""

Params = ParamSpec("Params")
Value = TypeVar("Value")
Items = TypeVar("Items", bound=AsyncIterator[Any])

_current: ContextVar[Wait | None] = ContextVar("wait", default=None)
current_wait = _current.get


@contextmanager
def _made_current(wait: Wait | None) -> Iterator[None]:
    """Make `wait` the current one during the block."""
    token = _current.set(wait)
    try:
        yield
    finally:
        with suppress(ValueError):  # The garbage collector closes an abandoned coroutine in any context.
            _current.reset(token)


class Wait:
    """One wait. Inside another, it has begun if that one has, and ends no later."""

    def __init__(self, *, has_begun: bool = False, deadline: float = math.inf) -> None:
        self._outer = outer = current_wait()
        self.has_begun: bool = has_begun or (outer is not None and outer.has_begun)
        self.deadline: float = min(deadline, outer.deadline if outer else math.inf)
        self._is_waiting = False

    def active(self) -> AbstractContextManager[None]:
        """Return a context manager in which queries belong to this wait."""
        return _made_current(self)

    def begin(self) -> None:
        """Record that the cluster has responded, so that later outages are waited out."""
        self.has_begun = True
        if self._outer is not None:
            self._outer.begin()

    def report(self, error: RaftosError) -> None:
        """Warn once for each outage."""
        if not self._is_waiting:
            self._is_waiting = True
            warn(f"waiting for the cluster to return: {error.message}")

    async def retry(self, query: Callable[[], Awaitable[Value]], is_closed: Callable[[], bool]) -> Value:
        """Run a query, and repeat it during an outage if the wait has begun. Raises RaftosError."""
        while True:
            try:
                with _made_current(None):
                    result = await query()
            except Unavailable as error:
                is_over = is_closed() or time.monotonic() >= self.deadline
                if not self.has_begun or is_over or _is_permanent(error):
                    raise
                self.report(error)
                await asyncio.sleep(RETRY_S)
            else:
                self._is_waiting = False
                self.begin()
                return result


def _is_permanent(error: Unavailable) -> bool:
    """Whether an error reports a lost chunk, which no wait brings back."""
    from raftos.rpc.chunks import LOST

    return LOST in error.message


async def outlasting(wait: Awaitable[Value]) -> Value:
    """Await `wait` as one wait, whose queries outlast outages."""
    with Wait().active():
        return await wait


def outlasts_outages(generator: Callable[Params, Items]) -> Callable[Params, Items]:
    """Make an async generator one wait. The calls of its consumer keep their timeout."""

    @wraps(generator)
    async def iterate(*args: Params.args, **kwargs: Params.kwargs) -> AsyncIterator[Any]:
        wait = Wait()
        async with aclosing(cast("AsyncGenerator[Any]", generator(*args, **kwargs))) as items:
            while True:
                try:
                    with wait.active():
                        item = await anext(items)
                except StopAsyncIteration:
                    return
                yield item

    return cast("Callable[Params, Items]", iterate)
