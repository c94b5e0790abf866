"""Batches concurrent calls into few HTTP requests.

A call is sent immediately if the pipeline has room. That holds `FLIGHTS` requests, and more if responses take
long (`common/pipeline.py`). Otherwise the call is queued, and the next request takes all queued calls, up to
`BATCH_ITEMS` and `BATCH_BYTES`. Batches therefore grow with load, and an idle client never waits for a timer.

A **flight** is one batch with all its attempts. Each call in it gets its own result; retryable calls are
resent to the next member with the same request ids. Cancelled and timed-out calls are dropped. The first
attempt usually succeeds, so on an idle connection it runs as a callback, and a task is created only for
retries.

When a member reports overload, or a large batch times out, the number of calls in flight is halved; it grows
again with each success. Without a fixed deadline, a call that is held up by load times out only once no other
call succeeds.

A member defers the queries whose results would make its response too large, and the flight sends them again.

A request id cannot change once an attempt may have applied it, and members reject an id that is not close to
cluster time. So a flight reads cluster time first, unless the client has done so recently.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from copy import copy

import msgspec

from raftos.client.http.connection import Answer, Broken, Connection, Silent
from raftos.client.http.endpoints import Endpoint
from raftos.client.http.pool import MSGPACK, Attempts, Pool, Request, error_from
from raftos.common.pipeline import MAX_DEPTH, PipelineDepth
from raftos.common.textinput import WARNINGS
from raftos.errors import (
    BuildingIndex,
    Denied,
    ErrorBody,
    Expired,
    Fault,
    NotReady,
    OutcomeUnknown,
    Overloaded,
    RaftosError,
    TooLarge,
    Unauthorized,
)
from raftos.state.command import REQUEST_ID_BYTES, Command, Query

FLIGHTS = 2
"""The least number of batches that may be in flight, so that the client and the members work in parallel."""
SPLIT_ITEMS = 192
"""If the only batch in flight has this many calls, its callers are resumed over two event loop iterations.
Their next calls then form two batches, so the client and the members work in parallel. Calls that are made
together are still sent together.
"""
BATCH_ITEMS = 512
"""The maximum calls in one batch. They all wait for the slowest, and share one attempt's timeout."""
BATCH_BYTES = 1024 * 1024
"""The same limit in bytes. A larger call is sent alone."""
MIN_WINDOW = 64
"""Overload never lowers the limit on the calls in flight below this, so that calls are still batched."""
WINDOW_STEP = 16
"""What each successful batch adds to that limit: it recovers gradually, as TCP's window does."""
SLOW_WRITE_S = 0.005
"""A batch of writes is slow if it takes longer than this, plus `CALL_S` for each of its calls."""
CALL_S = 0.00025
"""Ample CPU time for one call, so that a batch does not count as slow merely because it is large."""
SLOW_BATCHES = 8
"""After this many slow batches in a row, the cause is no passing stall."""
OLD_ID_S = 1.0
"""A command that was queued for longer gets a new request id: busy members accept only recent ones."""
CALL_BYTES = 4 * 1024 * 1024 - 1024
"""The maximum size of one call: alone, it may fill a request up to the members' limit of 4 MiB."""
DEADLINE_GRACE_S = 0.02
"""The time after a call's deadline in which its last attempt can still report its own error."""
_MIN_ATTEMPT_S = 0.001
"""Keeps an attempt's timeout positive if the deadline has just passed."""

_encode = msgspec.msgpack.Encoder().encode

# Pieces of MessagePack, so that a call is encoded only once, however it is batched and retried.
# Each of a batch's `items` is a map: `request_id` and `command`, or `query` and `consistency`.
_BATCH_HEAD = b"\x81\xa5items\xdd"
_COMMAND_HEAD = b"\x82\xaarequest_id\xc4\x10"
_COMMAND_BODY = b"\xa7command"
_QUERY_HEAD = b"\x82\xa5query"
_LINEARIZABLE = b"\xabconsistency" + _encode("linearizable")
_STALE = b"\xabconsistency" + _encode("stale")
_NIL = b"\xc0"


Outcome = msgspec.Raw | RaftosError | None
"""None for a deferred query."""


class _Result(msgspec.Struct, frozen=True):
    ok: msgspec.Raw = msgspec.Raw(_NIL)
    error: ErrorBody | None = None
    deferred: bool = False


class _Batch(msgspec.Struct, frozen=True):
    results: list[_Result]


_decode_batch = msgspec.msgpack.Decoder(_Batch).decode


class BatchedCall(Attempts, eq=False, kw_only=True):
    """One pending command or query. The `answer` future receives the encoded result or an error."""

    item: bytes
    answer: asyncio.Future[msgspec.Raw]
    depth: PipelineDepth
    """The depth that is measured for this kind of call."""
    needs_id: bool = False
    """Whether its request id may be far from cluster time. Never set once it may have been applied."""
    has_expired: bool = False
    was_deferred: bool = False
    index_progress: frozenset[int] = frozenset()
    """Each `BuildingIndex.progress` that was reported for this search. Every member has its own count."""

    @property
    def is_held_up(self) -> bool:
        """Whether the call only waits its turn, in this client or at the members."""
        return not self.last_trouble or isinstance(self.throttled, Overloaded)

    def fail(self, error: RaftosError) -> None:
        if not self.answer.done():
            self.answer.set_exception(error)

    def replace_request_id(self, request_id: bytes) -> None:
        """Replace the request id. This is safe only if the command was certainly never applied."""
        start = len(_COMMAND_HEAD)
        self.item = self.item[:start] + request_id + self.item[start + REQUEST_ID_BYTES :]


class _Flight:
    """The calls of one batch. `in_flight` is true during an attempt that may apply them."""

    __slots__ = ("calls", "connection", "in_flight", "size_bytes", "task")

    def __init__(self, calls: list[BatchedCall]) -> None:
        self.calls = calls
        self.size_bytes = sum([len(call.item) for call in calls])
        self.in_flight = False
        self.connection: Connection | None = None
        """The connection of the first attempt, if that was started without a task."""
        self.task: asyncio.Task[None] | None = None


class Batcher:
    """A queue of calls that are sent in batches. It must be used from a single event loop."""

    def __init__(
        self,
        pool: Pool,
        *,
        timeout_s: float,
        attempt_timeout_s: Callable[[Endpoint], float],
        is_deadline: bool,
    ) -> None:
        self._pool = pool
        self._is_deadline = is_deadline
        self._progress_at = -math.inf
        """When a batch last succeeded."""
        self._last_error: RaftosError | None = None
        self._window = BATCH_ITEMS * MAX_DEPTH
        """The limit on the calls in flight."""
        self._timeout_s = timeout_s
        self._attempt_timeout_s = attempt_timeout_s
        self._loop = asyncio.get_running_loop()
        self._waiting: deque[BatchedCall] = deque()
        self._flights: set[_Flight] = set()
        # Each kind of call has its own estimate, or quick stale reads would hide how long writes take.
        self._writes = PipelineDepth(FLIGHTS)
        self._reads = PipelineDepth(FLIGHTS)
        self._stale_reads = PipelineDepth(FLIGHTS)
        self._slow_batches = 0
        self.has_new_write = False
        """Whether a command was queued in this iteration of the event loop."""
        self._launching = False
        self._closed = False
        self._deadline_timer: asyncio.TimerHandle | None = None

    @property
    def has_slow_writes(self) -> bool:
        """Whether the latest writes have all waited for a disk or the network, as a read among them would."""
        return self._slow_batches >= SLOW_BATCHES

    def command(self, command: Command) -> BatchedCall:
        """Send a command with a fresh request id. Raises TooLarge."""
        clock = self._pool.clock
        call = self._send(_COMMAND_HEAD + clock.mint() + _COMMAND_BODY + _encode(command), self._writes)
        call.needs_id = not clock.is_synchronized
        if not self.has_new_write:
            self.has_new_write = True
            self._loop.call_soon(self._end_iteration)
        return call

    def _end_iteration(self) -> None:
        self.has_new_write = False

    def query(self, query: Query, *, stale: bool) -> BatchedCall:
        """Send a query. Raises TooLarge."""
        item = b"".join((_QUERY_HEAD, _encode(query), _STALE if stale else _LINEARIZABLE))
        return self._send(item, self._stale_reads if stale else self._reads)

    async def close(self) -> None:
        """Cancel all batches in flight, and fail the pending calls as if their deadline had passed."""
        self._closed = True
        if self._deadline_timer is not None:
            self._deadline_timer.cancel()
        for call, in_flight in self._pending_calls():
            call.fail(call.final_error("before the client was closed", in_flight=in_flight))
        tasks = [flight.task for flight in self._flights if flight.task is not None]
        for task in tasks:
            task.cancel()
        used = [flight.connection for flight in self._flights if flight.connection and not flight.task]
        await asyncio.gather(*tasks, *(connection.close() for connection in used), return_exceptions=True)

    def _send(self, item: bytes, depth: PipelineDepth) -> BatchedCall:
        """Queue an encoded call, and schedule its batch and its deadline. Raises TooLarge."""
        if len(item) > CALL_BYTES:
            raise TooLarge(f"a request of {len(item)} bytes exceeds the limit of {CALL_BYTES}; split it")
        call = BatchedCall(
            deadline=time.monotonic() + self._timeout_s,
            may_write=depth is self._writes,
            item=item,
            answer=self._loop.create_future(),
            depth=depth,
        )
        self._waiting.append(call)
        if self._deadline_timer is None:
            self._set_deadline_timer(call.deadline)
        self._launch_soon()
        return call

    def _launch_soon(self) -> None:
        """Schedule `_launch` if there is a call to send."""
        # Defer, so that calls made in the same loop iteration share a batch.
        if not self._launching and self._has_room():
            self._launching = True
            self._loop.call_soon(self._launch)

    def _has_room(self) -> bool:
        """Whether a call is waiting, and the pipeline for its kind has room."""
        if not self._waiting:
            return False
        flights = self._flights
        depth = self._waiting[0].depth
        return (
            len(flights) < depth.limit
            and depth.has_room(len(flights), sum([flight.size_bytes for flight in flights]))
            and self._calls_in_flight() < self._window
        )

    def _calls_in_flight(self) -> int:
        return sum([len(flight.calls) for flight in self._flights])

    def _launch(self) -> None:
        """Send the queued calls in batches, while the pipeline has room."""
        self._launching = False
        while self._has_room():
            batch = self._take_batch()
            if not batch:
                break
            flight = _Flight(batch)
            self._flights.add(flight)
            is_started = False
            if not _need_ids(batch):
                is_started = self._start_first_attempt(flight)
            if not is_started:
                flight.task = self._loop.create_task(self._run_flight(flight))

    def _take_batch(self) -> list[BatchedCall]:
        """Remove and return the next batch of queued calls, failing those that are too late."""
        batch: list[BatchedCall] = []
        size_bytes = 0
        max_items = min(BATCH_ITEMS, self._window // FLIGHTS)
        max_queued_s = min(OLD_ID_S, self._timeout_s / 4)
        # All calls have the same timeout, so one with an earlier deadline has been queued for longer.
        recent_deadline = time.monotonic() + self._timeout_s - max_queued_s
        while self._waiting and len(batch) < max_items:
            size_bytes += len(self._waiting[0].item)
            if batch and size_bytes > BATCH_BYTES:
                break
            call = self._waiting.popleft()
            if call.deadline < recent_deadline:
                if call.may_write and not call.last_trouble:
                    call.needs_id = True
                self._fail_if_late(call)
            if not call.answer.done():
                batch.append(call)
        return batch

    def _start_first_attempt(self, flight: _Flight) -> bool:
        """Start the first attempt on an idle connection, without a task. Returns False if none is idle."""
        endpoint = self._pool.pick()
        batch = flight.calls
        sent_at = time.monotonic()

        def on_response(answer: Answer | RaftosError) -> None:
            """Deliver the first attempt's results, and start a task if any call must be sent again."""
            flight.in_flight = False
            if self._closed:
                return
            try:
                served = self._handle_response(
                    endpoint, batch, answer, sent_at, may_split=len(self._flights) == 1
                )
            except Exception as error:
                self._fail(flight, error)
                self._end(flight)
                raise
            to_resend = [call for call in batch if call.needs_id or call.was_deferred or call.rejection]
            if served and not to_resend:
                self._end(flight)
            else:
                failures = 0 if served else 1
                flight.task = self._loop.create_task(self._run_flight(flight, failures))

        flight.connection = self._pool.begin(
            endpoint, self._request(batch), self._timeout_for(endpoint, batch), on_response
        )
        flight.in_flight = flight.connection is not None
        return flight.in_flight

    async def _run_flight(self, flight: _Flight, failures: int = 0) -> None:
        """Retry a batch's calls until each one has a result or has failed."""
        try:
            while True:
                if failures:
                    await self._pool.back_off(failures)
                    self._trim(flight)
                batch = [call for call in flight.calls if not call.answer.done()]
                if not batch:
                    break
                endpoint = self._pool.pick()
                has_ids = await self._renew_ids(endpoint, batch)
                if not has_ids:
                    failures += 1
                    continue
                batch = [call for call in batch if not call.answer.done()]
                if not batch:
                    break
                flight.in_flight = True
                served = await self._attempt(endpoint, batch)
                flight.in_flight = False
                failures = 0 if served else failures + 1
        except Exception as error:
            self._fail(flight, error)
            raise
        finally:
            self._end(flight)

    def _trim(self, flight: _Flight) -> None:
        """Before a retry, drop the late calls, and queue those again that exceed the window."""
        for call in flight.calls:
            self._fail_if_late(call)
        calls = [call for call in flight.calls if not call.answer.done()]
        max_items = self._window // FLIGHTS
        flight.calls = calls[:max_items]
        self._waiting.extendleft(reversed(calls[max_items:]))

    def _fail(self, flight: _Flight, error: Exception) -> None:
        """Fail a batch's calls after an internal error, so that callers need not wait for the deadline."""
        message = f"internal client error: {error!r}"
        for call in flight.calls:
            if call.may_write:
                call.fail(OutcomeUnknown(f"{message}; the write may have been applied"))
            else:
                call.fail(Fault(message))

    def _end(self, flight: _Flight) -> None:
        """Remove a finished flight, which makes room for the next."""
        self._flights.discard(flight)
        self._launch_soon()

    async def _renew_ids(self, endpoint: Endpoint, batch: Sequence[BatchedCall]) -> bool:
        """Create the missing request ids from cluster time. Returns False if the member did not respond."""
        clock = self._pool.clock
        calls = _need_ids(batch)
        if calls and not clock.is_synchronized:
            try:
                await self._pool.synchronize(endpoint, self._timeout_for(endpoint, batch))
            except RaftosError as error:
                self._pool.record_outcome(endpoint, error)
                unsent = NotReady(error.message) if isinstance(error, OutcomeUnknown) else error
                self._settle(batch, [unsent] * len(batch))
                return False
        for call in calls:
            call.replace_request_id(clock.mint())
            call.needs_id = not clock.is_synchronized
        return True

    async def _attempt(self, endpoint: Endpoint, batch: Sequence[BatchedCall]) -> bool:
        """Send the batch to one member. Returns False if any call got a retryable error."""
        sent_at = time.monotonic()
        try:
            answer = await self._pool.send(endpoint, self._request(batch), self._timeout_for(endpoint, batch))
        except RaftosError as error:
            return self._handle_response(endpoint, batch, error, sent_at)
        return self._handle_response(endpoint, batch, answer, sent_at)

    def _request(self, batch: Sequence[BatchedCall]) -> Request:
        """Build the HTTP request that carries a batch."""
        head = _BATCH_HEAD + len(batch).to_bytes(4, "big")
        body = b"".join((head, *[call.item for call in batch]))
        return Request(
            "POST", "/v1/batch?defer=true", body, MSGPACK, is_stale=batch[0].depth is self._stale_reads
        )

    def _timeout_for(self, endpoint: Endpoint, batch: Sequence[BatchedCall]) -> float:
        """Return the timeout of one attempt, capped by the batch's latest deadline."""
        remaining_s = max([call.deadline for call in batch]) - time.monotonic()
        return max(_MIN_ATTEMPT_S, min(self._attempt_timeout_s(endpoint), remaining_s))

    def _handle_response(
        self,
        endpoint: Endpoint,
        batch: Sequence[BatchedCall],
        answer: Answer | RaftosError,
        sent_at: float,
        *,
        may_split: bool = False,
    ) -> bool:
        """Deliver an attempt's results to its calls. Returns False if any got a retryable error."""
        outcomes: Sequence[Outcome]
        try:
            outcomes = _outcomes(answer, len(batch))
        except RaftosError as error:
            outcomes = [error] * len(batch)
        if isinstance(outcomes[0], msgspec.Raw):
            self._record_time(batch, sent_at)
        if may_split and len(batch) >= SPLIT_ITEMS and set(map(type, outcomes)) == {msgspec.Raw}:
            half = len(batch) // 2
            retryable_error = self._settle(batch[:half], outcomes[:half])
            self._loop.call_soon(self._settle, batch[half:], outcomes[half:])
        else:
            retryable_error = self._settle(batch, outcomes)
        self._pool.record_outcome(endpoint, answer if isinstance(answer, Unauthorized) else retryable_error)
        endpoint.record_latency(sent_at, retryable_error)
        if retryable_error is None:
            self._progress_at = time.monotonic()
            self._window += WINDOW_STEP
            return True
        is_large_and_late = isinstance(retryable_error, Silent) and len(batch) > MIN_WINDOW
        if isinstance(retryable_error, Overloaded) or is_large_and_late:
            used_window = min(self._window, self._calls_in_flight())
            self._window = max(MIN_WINDOW, used_window // 2)
        return False

    def _record_time(self, batch: Sequence[BatchedCall], sent_at: float) -> None:
        """Record a batch's round trip, for the pipeline depth and for `has_slow_writes`."""
        now = time.monotonic()
        batch[0].depth.record(sent_at, now, len(batch))
        if any(call.may_write for call in batch):
            is_slow = now - sent_at > SLOW_WRITE_S + CALL_S * len(batch)
            self._slow_batches = self._slow_batches + 1 if is_slow else 0

    def _settle(self, batch: Sequence[BatchedCall], outcomes: Sequence[Outcome]) -> RaftosError | None:
        """Deliver each call's outcome, and return one of the retryable errors, if any."""
        retryable_error = None
        for call, outcome in zip(batch, outcomes, strict=True):
            if isinstance(outcome, RaftosError):
                self._handle_error(call, outcome)
                if outcome.retryable:
                    retryable_error = outcome
            elif outcome is None:
                # The timeout limits the time without progress, and the member has served other calls.
                call.was_deferred = True
                call.deadline = time.monotonic() + self._timeout_s
            elif not call.answer.done():
                call.answer.set_result(outcome)
        self._last_error = copy(retryable_error)  # Without its traceback, which would keep the client alive.
        return retryable_error

    def _handle_error(self, call: BatchedCall, error: RaftosError) -> None:
        """Fail the call with `error`, or record the error if the call can be retried."""
        if isinstance(error, Unauthorized) and call.rejection is None:  # It may have expired within a batch.
            error = self._pool.retryable_rejection(error)
        outcome_unknown = call.doubt_after(error)
        if outcome_unknown:
            call.fail(outcome_unknown)
        elif isinstance(error, Expired) and not call.has_expired:
            call.needs_id = True
            call.has_expired = True
            self._pool.clock.valid_until_s = 0.0
        elif error.retryable:
            call.record_failure(error)
            if isinstance(error, BuildingIndex):
                self._wait_for_index(call, error.progress)
            if call.maybe_applied:
                call.needs_id = False
            if call.is_denied(self._pool):
                call.fail(self._timeout_error(call))
        else:
            call.fail(error)

    def _wait_for_index(self, call: BatchedCall, progress: int) -> None:
        """Report that a search waits for an index, and move its deadline while the index grows."""
        if not call.index_progress:
            logging.getLogger(WARNINGS).warning("the member is building its search index; waiting for it")
        elif progress in call.index_progress:
            return
        call.index_progress |= {progress}
        if not self._is_deadline:
            call.deadline = time.monotonic() + self._timeout_s

    def _extended_deadline(self, call: BatchedCall) -> float:
        """Return a call's deadline, moved for the progress of other calls if only load holds this one up."""
        if self._is_deadline or not call.is_held_up:
            return call.deadline
        return max(call.deadline, self._progress_at + self._timeout_s)

    def _fail_if_late(self, call: BatchedCall) -> None:
        """Fail a call that is not in flight if another attempt could only make its outcome unknown."""
        call.deadline = self._extended_deadline(call)
        left_s = call.deadline - time.monotonic()
        is_risky = call.may_write and not call.maybe_applied and left_s < self._timeout_s / 2
        if not call.has_time_left() or (is_risky and left_s < 2 * self._pool.pick().latency_s):
            call.fail(self._timeout_error(call))

    def _timeout_error(self, call: BatchedCall, *, in_flight: bool = False) -> RaftosError:
        """Return the error for a call that has run out of time."""
        waits_for_index = isinstance(call.throttled, BuildingIndex)
        if call.is_held_up and not in_flight and not waits_for_index:  # The calls before it show why.
            error = self._last_error or Overloaded(
                f"the request waited behind other calls, and was not started within "
                f"{self._timeout_s:g} s; make fewer calls at a time, or omit `timeout_s`"
            )
            is_about_that_call = isinstance(error, OutcomeUnknown | Denied)
            call.record_failure(NotReady(error.message) if is_about_that_call else error)
        return call.final_error(f"within {self._timeout_s:g} s", self._pool, in_flight=in_flight)

    def _set_deadline_timer(self, deadline: float) -> None:
        # The minimum delay lets one timer expire many calls with nearly equal deadlines.
        delay_s = max(DEADLINE_GRACE_S, deadline + DEADLINE_GRACE_S - time.monotonic())
        self._deadline_timer = self._loop.call_later(delay_s, self._expire)

    def _expire(self) -> None:
        """Fail the calls whose deadline has passed, and set the timer for the next deadline."""
        self._deadline_timer = None
        now = time.monotonic() - DEADLINE_GRACE_S
        later = []
        calls_in_flight = self._calls_in_flight()
        for call, in_flight in self._pending_calls():
            deadline = self._extended_deadline(call)
            if deadline <= now:
                call.fail(self._timeout_error(call, in_flight=in_flight))
                continue
            later.append(deadline)
            if len(later) > calls_in_flight and not call.last_trouble:  # The rest have later deadlines.
                break
        while self._waiting and self._waiting[0].answer.done():
            self._waiting.popleft()
        if later:
            self._set_deadline_timer(min(later))

    def _pending_calls(self) -> Iterator[tuple[BatchedCall, bool]]:
        """Yield each pending call, and whether an attempt that carries it is in flight."""
        for flight in self._flights:
            yield from ((call, flight.in_flight) for call in flight.calls if not call.answer.done())
        yield from ((call, False) for call in self._waiting if not call.answer.done())


def _need_ids(batch: Sequence[BatchedCall]) -> list[BatchedCall]:
    """Return the calls that need a new request id before they are sent."""
    return [call for call in batch if call.needs_id]


def _outcomes(answer: Answer | RaftosError, expected: int) -> list[Outcome]:
    """Decode one outcome per call. Raises `answer` if it is an error, and Broken if it is malformed."""
    if isinstance(answer, RaftosError):
        raise answer
    try:
        results = _decode_batch(answer.body).results
    except msgspec.MsgspecError as error:
        raise Broken(f"cannot decode the batch response: {error}") from error
    if len(results) != expected:
        raise Broken(f"a batch of {expected} requests returned {len(results)} results")
    outcomes: list[Outcome] = []
    for result in results:
        if result.error:
            outcomes.append(error_from(result.error))
        elif result.deferred:
            outcomes.append(None)
        else:
            outcomes.append(result.ok)
    return outcomes
