"""Bounded pools of chunk buffers.

Waiters are served in order of arrival, and every wait has a deadline. Releasing a buffer never awaits, so a
cancellation cannot interrupt it.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from typing import Any

from raftos.chunks.buffers import Buffers
from raftos.errors import NotReady

BUFFERS = 8
"""Buffers per pool: 32 MiB."""
WAIT_S = 20.0
BUSY = "this member is busy with other file transfers; retry, or use another member"

_EMPTY = memoryview(b"")


class BufferPool:
    """The buffers for one kind of transfer."""

    def __init__(self, buffers: Buffers) -> None:
        self._buffers = buffers
        self.in_use = 0
        self._waiting: deque[asyncio.Future[None]] = deque()

    async def take(self) -> memoryview:
        """Wait for a buffer. Raises NotReady after WAIT_S."""
        if (buffer := self.take_spare()) is not None:
            return buffer
        turn = asyncio.get_running_loop().create_future()
        self._waiting.append(turn)
        try:
            await asyncio.wait([turn], timeout=WAIT_S)
            if turn.done():
                return self._buffers.take()
        except BaseException:
            self._withdraw(turn)
            raise
        self._withdraw(turn)
        raise NotReady(BUSY)

    def take_spare(self) -> memoryview | None:
        """A buffer, if one is free now."""
        if self.in_use == BUFFERS:
            return None
        buffer = self._buffers.take()
        self.in_use += 1
        return buffer

    def give(self, buffer: memoryview) -> None:
        """Return a buffer to the pool."""
        self._buffers.give(buffer)
        self._pass_on()

    def _withdraw(self, turn: asyncio.Future[None]) -> None:
        """End a wait for a buffer, and pass on its slot if it was already granted."""
        if turn.done():
            self._pass_on()
        else:
            self._waiting.remove(turn)

    def _pass_on(self) -> None:
        """Give a freed slot to the first waiter, or else back to the pool."""
        # The slot goes straight to the first waiter, so a busy transfer cannot take it back first.
        if self._waiting:
            self._waiting.popleft().set_result(None)
        else:
            self.in_use -= 1

    @asynccontextmanager
    async def buffer(self) -> AsyncIterator[memoryview]:
        """Borrow a buffer for the duration of the block. Raises NotReady."""
        with closing(Loan(self)) as loan:
            yield await loan.take()


class Loan:
    """The owner of at most one buffer. It may be closed repeatedly, and take a buffer again afterwards."""

    def __init__(self, pool: BufferPool) -> None:
        self._pool = pool
        self.buffer = _EMPTY
        self.content = _EMPTY
        """The bytes to send: in the buffer, or decompressed beside it. Freed with the buffer."""

    async def take(self) -> memoryview:
        """The buffer, after waiting for one if necessary. Raises NotReady."""
        self.buffer = self.buffer or await self._pool.take()
        return self.buffer

    def take_spare(self) -> bool:
        """Take a buffer if one is free now."""
        self.buffer = self.buffer or self._pool.take_spare() or _EMPTY
        return bool(self.buffer)

    def close(self) -> None:
        """Return the buffer, if any, to its pool."""
        if self.buffer:
            self._pool.give(self.buffer)
        self.buffer = self.content = _EMPTY

    def close_after(self, task: asyncio.Task[Any]) -> None:
        """Cancel the task that uses the buffer, and close once it has ended, even if it never started."""
        abandon(task)
        task.add_done_callback(lambda _task: self.close())


def abandon(task: asyncio.Future[Any]) -> None:
    """Cancel a task whose result and error are no longer needed."""
    task.cancel()
    task.add_done_callback(lambda done: done.cancelled() or done.exception())
