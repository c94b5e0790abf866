"""Groups the requests that arrive together, on any connections, so that one task serves each group.

The native API and the etcd gateway both use it. Unlike `CallBatcher`, it needs no task or future per request.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Callable, Coroutine, Hashable
from typing import Any, Generic, TypeVar

BATCH_WAIT_S = 0.001
"""How long a batch waits for the next requests of clients that have just received a response."""
MAX_CALLS = 256
"""The maximum number of requests that wait for admission as one."""

Key = TypeVar("Key", bound=Hashable)
Item = TypeVar("Item")


class RequestBatches(Generic[Key, Item]):
    """`serve(key, requests)` must respond to every request, whatever fails."""

    def __init__(self, serve: Callable[[Key, list[Item]], Coroutine[Any, Any, None]]) -> None:
        self._serve = serve
        self._waiting: defaultdict[Key, list[Item]] = defaultdict(list)
        self._serving: set[asyncio.Task[None]] = set()
        self._count = 0
        """Number of requests waiting to be served."""
        self._expected = 0
        """Number of clients in the last batch of responses that have not sent another request yet."""
        self._timer: asyncio.Handle | None = None

    def add(self, key: Key, request: Item) -> None:
        """Queue a request for the next batch of those with the same key."""
        self._waiting[key].append(request)
        self._count += 1
        if self._count == max(1, self._expected):
            if self._timer is not None:
                self._timer.cancel()
            self._timer = asyncio.get_running_loop().call_soon(self._flush)
        elif self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(BATCH_WAIT_S, self._flush)

    def expect(self, requests: int) -> None:
        """Let the next batches wait briefly for this many requests."""
        self._expected = requests

    def _flush(self) -> None:
        waiting = self._waiting
        self._waiting = defaultdict(list)
        self._expected = max(0, self._expected - self._count)
        self._count = 0
        self._timer = None
        for key, requests in waiting.items():
            for at in range(0, len(requests), MAX_CALLS):
                task = asyncio.create_task(self._serve(key, requests[at : at + MAX_CALLS]))
                self._serving.add(task)
                task.add_done_callback(self._serving.discard)
