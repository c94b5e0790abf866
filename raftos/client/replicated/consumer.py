"""The consumer loop of a work queue.

A consumer chooses the id of its next lease, so it can repeat or undo a claim whose outcome it does not know.
Only the handler runs in the caller's thread or task; everything else runs on the client's event loop.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
import math
import random
import secrets
import time
import traceback
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from operator import methodcaller
from typing import Any, Protocol

from raftos.client.arguments import Duration, WrongType, seconds
from raftos.client.blocking import Background
from raftos.client.replicated.handle import Binding, binding_of, handle_for
from raftos.client.replicated.work_queue import MAX_LEASE_S, ItemLease
from raftos.client.replicated.work_queue_v2 import MAX_REASON_BYTES, WaiterStatus, WorkQueueV2
from raftos.errors import Expired, InvalidInput, LimitReached, RaftosError, Unavailable

MAX_BACKOFF_S = 3600
MAX_DOUBLINGS = 32
"""Keeps the backoff of an item with thousands of attempts within a float."""
MAX_JITTER = 1.25
RENEWALS_PER_LEASE = 3
SLOW_LEASES = 10
"""A handler that runs for this many leases may hang, and its renewals would hide that."""
TAKEOVER_S = 0.25
"""How long the second waiter leaves an item to the first. Each further period admits twice as many."""
BUSY_ITEMS = 8
"""After this many items without a wait, a consumer stops following events: its claims bring the records."""
STOP_POLL_S = 0.1
"""The event is polled, so that it can belong to threading, multiprocessing or asyncio."""
RETRY_PAUSE_S = 1.0
CANCELLED_LEAVE_S = 5.0
"""How long a consumer that is cancelled again still tries to report its item. It outlasts an election."""
TRANSIENT = (Unavailable, LimitReached)

_log = logging.getLogger("raftos.replicated")


class StopEvent(Protocol):
    def is_set(self) -> bool: ...


class Consumer:
    """Processes one item at a time. Raises InvalidInput for a wrong argument."""

    def __init__(
        self,
        queue: object,
        handler: Callable[[ItemLease], object],
        *,
        lease_s: Duration,
        backoff_s: Duration,
        stop: StopEvent | None,
    ) -> None:
        self._instance = binding_of(queue).instance
        self._name = self._instance.name
        self._queue = handle_for(Binding(self._instance))
        self._handler = handler
        self._lease_s = seconds("lease_s", lease_s)
        self._backoff_s = seconds("backoff_s", backoff_s)
        self._stop = asyncio.Event() if stop is None else stop
        self._check_arguments()
        self._lease_id = _new_lease_id()
        """For the next claim. It changes once the handler has had its item."""
        self._report: Callable[[], Awaitable[None]] | None = None
        """The `ack` or `release` of the last item, until the cluster has answered it."""
        self._items_since_wait = 0
        self._renewer: asyncio.Task[None] | None = None
        self._slow_timer: asyncio.TimerHandle | None = None
        self._step = asyncio.Lock()
        """After Ctrl-C, `_leave` waits until the cancellation of `_next_lease` is complete."""

    def _check_arguments(self) -> None:
        if not issubclass(self._instance.schema.cls, WorkQueueV2):
            raise WrongType(f"to consume {self._name!r}, open it with raftos.WorkQueueV3")
        if not callable(self._handler):
            raise WrongType(f"`handler` must be a function, not {type(self._handler).__name__}")
        if not hasattr(self._stop, "is_set"):
            raise WrongType(f"`stop` must be an Event, not {type(self._stop).__name__}")
        if not 1 <= self._lease_s <= MAX_LEASE_S:
            raise InvalidInput(f"lease_s must be from 1 to {MAX_LEASE_S}")
        if not 0 <= self._backoff_s <= MAX_BACKOFF_S:
            raise InvalidInput(f"backoff_s must be from 0 to {MAX_BACKOFF_S}")

    async def run(self) -> None:
        """Run the loop, with the handler in this task."""
        task = asyncio.current_task()
        try:
            while True:
                # Counted before the claim, because Ctrl-C can cancel the task just as the claim returns.
                is_cancelled = _watch_cancellation(task)
                lease = await self._next_lease()
                if lease is None:
                    return
                with self._attempt(lease, is_cancelled):
                    result = self._handler(lease)
                    _require_finished(await result if inspect.isawaitable(result) else result)
        except BaseException as error:
            self._log_end(error)
            raise
        finally:
            await self._leave_despite_cancellation()

    def run_blocking(self, background: Background) -> None:
        """Run the loop, with the handler in this thread."""
        try:
            while lease := background.run(self._next_lease()):
                with self._attempt(lease, is_cancelled=lambda: False):
                    _require_finished(self._handler(lease))
        except BaseException as error:
            self._log_end(error)
            raise
        finally:
            with suppress(InvalidInput):  # The client is closed.
                background.run(self._leave())

    def _log_end(self, error: BaseException) -> None:
        """Log why the loop ends, since its task or thread may never be awaited."""
        _log.warning("a consumer of %r ends: %s", self._name, _reason(error))

    @contextmanager
    def _attempt(self, lease: ItemLease, is_cancelled: Callable[[], bool]) -> Iterator[None]:
        """Turn the handler's outcome into the next report. `is_cancelled` is about the consumer itself."""
        try:
            yield
        except _UnfinishedHandler:
            raise
        except BaseException as error:
            is_failure = isinstance(error, Exception) or (_is_cancellation(error) and not is_cancelled())
            if not is_failure:
                self._finish(partial(self._queue.release, lease.id, reason=_reason(error)))
                raise
            text = "attempt %d of item %d in the queue %r failed"
            _log.warning(text, lease.attempt, lease.item_id, self._name, exc_info=True)
            delay_s = retry_delay_s(self._backoff_s, lease.attempt)
            self._finish(partial(self._queue.release, lease.id, delay_s=delay_s, reason=_reason(error)))
        else:
            self._finish(partial(self._queue.ack, lease.id))

    def _finish(self, report: Callable[[], Awaitable[None]]) -> None:
        self._report = report
        self._lease_id = _new_lease_id()
        self._items_since_wait += 1

    async def _next_lease(self) -> ItemLease | None:
        """Report the last item, and wait for the next, through outages. Returns None after a stop."""
        async with self._step:
            await self.aclose()
            if self._items_since_wait == BUSY_ITEMS:
                await self._instance.stop_following()
            while not self._stop.is_set():
                try:
                    lease = await self._report_with(self._queue.claim(self._lease_id, self._lease_s))
                    if lease is None:
                        await self._wait_for_item()
                    elif not self._stop.is_set():
                        self._hold(lease)
                        return lease
                except TRANSIENT as error:
                    _log.warning("a consumer of %r waits for the cluster: %s", self._name, error.message)
                    await asyncio.sleep(RETRY_PAUSE_S)
            return None

    def _hold(self, lease: ItemLease) -> None:
        """Renew the lease until `aclose`, and warn if that takes long."""
        self._instance.close_with_client(self)
        self._renewer = asyncio.create_task(self._renew(lease))
        slow_s = SLOW_LEASES * self._lease_s
        text = "the handler of item %d in the queue %r has run for over %g s, and may hang"
        warn = partial(_log.warning, text, lease.item_id, self._name, slow_s)
        self._slow_timer = asyncio.get_running_loop().call_later(slow_s, warn)

    async def _leave_despite_cancellation(self) -> None:
        """Leave in another task, because anyio cancels every further `await` of a cancelled one."""
        leaving = asyncio.create_task(self._leave())
        try:
            await asyncio.wait([leaving])
        except asyncio.CancelledError:
            asyncio.get_running_loop().call_later(CANCELLED_LEAVE_S, leaving.cancel)
            while not leaving.done():
                with suppress(asyncio.CancelledError):
                    await asyncio.wait([leaving])
            if leaving.cancelled() and self._report is not None:
                _log.warning(
                    "a consumer of %r could not report its last item, which may run again", self._name
                )
            raise
        leaving.result()

    async def _leave(self) -> None:
        """Report the last item, and undo a claim whose item the handler has not had."""
        async with self._step:
            await self.aclose()
            try:
                await self._report_with(self._queue.withdraw(self._lease_id))
            except RaftosError as error:
                if self._report is not None:
                    text = "a consumer of %r could not report its last item, which may run again: %s"
                    _log.warning(text, self._name, error.message)
            await self._instance.stop_following()

    async def _report_with(self, call: Awaitable[ItemLease | None]) -> ItemLease | None:
        """Send the report concurrently with a call, so that they share a record. Returns its result."""
        report_error, result = await asyncio.gather(self._send_report(), call, return_exceptions=True)
        if report_error is not None:
            raise report_error
        if isinstance(result, BaseException):
            raise result
        return result

    async def _send_report(self) -> None:
        if self._report is None:
            return
        try:
            await self._report()
        except Expired as error:
            _log.warning("an item of %r may run again: %s", self._name, error.message)
        self._report = None

    async def _renew(self, lease: ItemLease) -> None:
        period_s = self._lease_s / RENEWALS_PER_LEASE
        pause_s = period_s
        while True:
            await asyncio.sleep(pause_s)
            try:
                await self._queue.extend(lease.id, self._lease_s)
            except RaftosError as error:
                text = "the lease of item %d in the queue %r was not renewed: %s"
                _log.warning(text, lease.item_id, self._name, error.message)
                if not isinstance(error, TRANSIENT):
                    return
                pause_s = min(period_s, RETRY_PAUSE_S)
            else:
                pause_s = period_s

    async def aclose(self) -> None:
        """Stop renewing the lease. The client also calls this when it closes."""
        if self._renewer is not None:
            self._renewer.cancel()
        if self._slow_timer is not None:
            self._slow_timer.cancel()

    async def _wait_for_item(self) -> None:
        """Watch the local replica until this consumer should claim an item, or must stop."""
        self._items_since_wait = 0
        timer = ClaimTimer()
        read_status = methodcaller("waiter_status", self._lease_id)
        while not self._stop.is_set():
            turn_ended = self._instance.turn_ended
            status = await self._instance.follow_and_read(read_status)
            claim_at_s = timer.update(status.unwrap(), time.monotonic())
            if not await self._wait_for(turn_ended, claim_at_s):
                return

    async def _wait_for(self, event: asyncio.Event, until_s: float) -> bool:
        """Return whether the event is set before this time and before a stop."""
        # Before Python 3.11.3, `asyncio.timeout` raises CancelledError if a handler has left a count.
        waiter = asyncio.create_task(event.wait())
        try:
            while not waiter.done():
                left_s = until_s - time.monotonic()
                if left_s <= 0 or self._stop.is_set():
                    return False
                await asyncio.wait([waiter], timeout=min(left_s, STOP_POLL_S))
            return True
        finally:
            waiter.cancel()


class ClaimTimer:
    """Decides when an idle consumer claims an item.

    With N ready items, the first N waiters claim immediately. Those may be dead, so the others follow if
    items remain: for one item, the second waiter after 0.25 s, the fourth after 0.5 s, the 32nd after 1.25 s.
    """

    def __init__(self) -> None:
        self._offset_s = math.inf
        """Local minus cluster time. The record that arrived fastest gives the best estimate."""
        self._available_at_s = math.inf

    def update(self, status: WaiterStatus, now_s: float) -> float:
        """Return the local time at which to claim, unless the queue changes first. It can be infinite."""
        self._offset_s = min(self._offset_s, now_s - status.time_ms / 1000)
        if status.ready:
            self._available_at_s = min(self._available_at_s, now_s)
        elif status.due_ms is not None:
            self._available_at_s = status.due_ms / 1000 + self._offset_s
        else:
            self._available_at_s = math.inf
        surplus_waiters = max(0, status.rank + 1 - max(1, status.ready))
        return self._available_at_s + TAKEOVER_S * math.log2(1 + surplus_waiters)


class _UnfinishedHandler(WrongType):
    """The handler's body has not run, so its item is neither acknowledged nor charged an attempt."""


def _watch_cancellation(task: asyncio.Task[Any] | None) -> Callable[[], bool]:
    """Return a test of whether the task is cancelled from now on. Earlier handlers can leave a count."""
    before = task.cancelling() if task else 0
    return lambda: task is None or task.cancelling() > before


def _is_cancellation(error: BaseException) -> bool:
    """Whether it is a CancelledError, or a group that has only those and ordinary exceptions."""
    if isinstance(error, BaseExceptionGroup):
        return all(isinstance(each, Exception) or _is_cancellation(each) for each in error.exceptions)
    return isinstance(error, asyncio.CancelledError)


def _require_finished(result: Any) -> None:
    if inspect.iscoroutine(result):
        result.close()
        raise _UnfinishedHandler("the handler returned a coroutine; use AsyncClient, and await every call")
    if inspect.isgenerator(result) or inspect.isasyncgen(result):
        raise _UnfinishedHandler("the handler returned a generator, which would not run; remove its `yield`")


def retry_delay_s(backoff_s: float, attempt: int) -> float:
    """Return the delay after a failed attempt, which counts from 1."""
    delay_s = min(backoff_s * 2.0 ** min(attempt - 1, MAX_DOUBLINGS), MAX_BACKOFF_S)
    return delay_s * random.uniform(1, MAX_JITTER)  # noqa: S311 - only so that retries spread out


def _new_lease_id() -> str:
    return secrets.token_urlsafe(12)


def _reason(error: BaseException) -> str:
    """Describe an exception in a text that every call can carry."""
    text = "".join(traceback.format_exception_only(error)).strip()
    return text[:MAX_REASON_BYTES].encode(errors="backslashreplace").decode()
