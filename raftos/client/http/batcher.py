"""Concurrent calls become few requests.

A call that finds the line free leaves at once. While `FLIGHTS` requests are under way, later calls
gather, and the next request takes all of them, up to `BATCH_ITEMS` calls and `BATCH_BYTES`: the busier
the client, the larger its batches, with no timer that an idle client would have to wait for.

One **flight** carries one batch through as many attempts as it needs. Each call in it is answered by
itself; those that may be retried fly again, with the same request ids, to the next member. A call
whose caller has gone, or whose deadline has passed, is left behind. Mostly the first attempt is the only
one: over an idle connection it is a callback, and a flight gets a task only when it has to go on.

A request id cannot change once an attempt may have applied it, and other members reject an id that is not
close to cluster time. So a flight reads cluster time first, unless the client has done so recently.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Iterator, Sequence

import msgspec

from raftos.client.http.connection import Answer, Broken, Connection
from raftos.client.http.endpoints import Endpoint
from raftos.client.http.pool import MSGPACK, Attempts, Pool, Request, error_from
from raftos.errors import ErrorBody, Expired, Fault, NotReady, OutcomeUnknown, RaftosError, TooLarge
from raftos.state.command import REQUEST_ID_BYTES, Command, Query

FLIGHTS = 2
SPLIT_ITEMS = 192
"""The callers of a lone batch this large are resumed in two loop iterations. Their next calls then form two
batches, so the client and the members work at the same time. Calls made together still leave together."""
BATCH_ITEMS = 512
BATCH_BYTES = 1024 * 1024
CALL_BYTES = 4 * 1024 * 1024 - 1024
"""One call alone may fill a request up to the members' limit of 4 MiB."""
LAST_WORD_S = 0.02
"""An attempt ends with its deadline and then says how; only then does the deadline speak."""

_encode = msgspec.msgpack.Encoder().encode
_COMMAND_HEAD = b"\x82\xaarequest_id\xc4\x10"
_COMMAND_BODY = b"\xa7command"
_QUERY_HEAD = b"\x82\xa5query"
_LINEARIZABLE = b"\xabconsistency" + _encode("linearizable")
_STALE = b"\xabconsistency" + _encode("stale")


Outcome = msgspec.Raw | RaftosError


class _Result(msgspec.Struct, frozen=True):
    ok: msgspec.Raw = msgspec.Raw(b"\xc0")
    error: ErrorBody | None = None


class _Batch(msgspec.Struct, frozen=True):
    results: list[_Result]


_decode_batch = msgspec.msgpack.Decoder(_Batch).decode


class Call(Attempts, eq=False, kw_only=True):
    """One command or query on its way. `answer` becomes the encoded value, or an error."""

    item: bytes
    answer: asyncio.Future[msgspec.Raw]
    needs_id: bool = False
    """Its request id may be far from cluster time, and no attempt can have applied it."""
    has_expired: bool = False

    def fail(self, error: RaftosError) -> None:
        if not self.answer.done():
            self.answer.set_exception(error)

    def mint_again(self, request_id: bytes) -> None:
        """Take a new request id, for a command whose old one certainly was never applied."""
        start = len(_COMMAND_HEAD)
        self.item = self.item[:start] + request_id + self.item[start + REQUEST_ID_BYTES :]


class _Flight:
    """The calls of one batch; `in_flight` while an attempt is under way that may apply them."""

    __slots__ = ("calls", "connection", "in_flight", "task")

    def __init__(self, calls: list[Call]) -> None:
        self.calls = calls
        self.in_flight = False
        self.connection: Connection | None = None
        """That of the first attempt, where it was begun without a task."""
        self.task: asyncio.Task[None] | None = None


class Batcher:
    """One line of calls to the cluster. Every method belongs to one event loop."""

    def __init__(self, pool: Pool, *, timeout_s: float, attempt_timeout_s: float) -> None:
        self._pool = pool
        self._timeout_s = timeout_s
        self._attempt_timeout_s = attempt_timeout_s
        self._loop = asyncio.get_running_loop()
        self._waiting: deque[Call] = deque()
        self._flights: set[_Flight] = set()
        self._launching = False
        self._closed = False
        self._deadline_timer: asyncio.TimerHandle | None = None

    def command(self, command: Command) -> Call:
        """Send a command with a fresh request id. Raises TooLarge."""
        clock = self._pool.clock
        call = self._send(_COMMAND_HEAD + clock.mint() + _COMMAND_BODY + _encode(command), may_write=True)
        call.needs_id = not clock.is_synchronized
        return call

    def query(self, query: Query, *, stale: bool) -> Call:
        """Send a query. Raises TooLarge."""
        item = b"".join((_QUERY_HEAD, _encode(query), _STALE if stale else _LINEARIZABLE))
        return self._send(item, may_write=False)

    async def close(self) -> None:
        """End every flight; calls still open end as at their deadline."""
        self._closed = True
        if self._deadline_timer is not None:
            self._deadline_timer.cancel()
        for call, in_flight in self._open_calls():
            call.fail(call.verdict("before the client was closed", in_flight=in_flight))
        tasks = [flight.task for flight in self._flights if flight.task is not None]
        for task in tasks:
            task.cancel()
        used = [flight.connection for flight in self._flights if flight.connection and not flight.task]
        await asyncio.gather(*tasks, *(connection.close() for connection in used), return_exceptions=True)

    def _send(self, item: bytes, *, may_write: bool) -> Call:
        if len(item) > CALL_BYTES:
            raise TooLarge(f"a request of {len(item)} bytes exceeds the limit of {CALL_BYTES}; split it")
        call = Call(
            deadline=time.monotonic() + self._timeout_s,
            may_write=may_write,
            item=item,
            answer=self._loop.create_future(),
        )
        self._waiting.append(call)
        if self._deadline_timer is None:
            self._watch(call.deadline)
        self._launch_soon()
        return call

    def _launch_soon(self) -> None:
        # Not at once: the calls made in the same turn of the event loop leave together.
        if self._waiting and not self._launching and len(self._flights) < FLIGHTS:
            self._launching = True
            self._loop.call_soon(self._launch)

    def _launch(self) -> None:
        self._launching = False
        while len(self._flights) < FLIGHTS and (batch := self._gather()):
            flight = _Flight(batch)
            self._flights.add(flight)
            if _need_ids(batch) or not self._depart(flight):
                flight.task = self._loop.create_task(self._fly(flight))

    def _gather(self) -> list[Call]:
        batch: list[Call] = []
        size_bytes = 0
        while self._waiting and len(batch) < BATCH_ITEMS:
            size_bytes += len(self._waiting[0].item)
            if batch and size_bytes > BATCH_BYTES:
                break
            call = self._waiting.popleft()
            if not call.worth_an_attempt():
                call.fail(self._late(call))
            elif not call.answer.done():
                batch.append(call)
        return batch

    def _depart(self, flight: _Flight) -> bool:
        """Begin the first attempt without a task; False where no connection is idle."""
        endpoint, batch = self._pool.pick(), flight.calls

        def landed(answer: Answer | RaftosError) -> None:
            flight.in_flight = False
            if self._closed:
                return
            try:
                served = self._served(endpoint, batch, answer, may_split=len(self._flights) == 1)
            except Exception as error:
                self._fail(flight, error)
                raise
            if served and not _need_ids(batch):
                self._end(flight)
            else:
                flight.task = self._loop.create_task(self._fly(flight, failures=0 if served else 1))

        flight.connection = self._pool.begin(endpoint, _request(batch), self._patience_s(batch), landed)
        flight.in_flight = flight.connection is not None
        return flight.in_flight

    async def _fly(self, flight: _Flight, failures: int = 0) -> None:
        """Attempt after attempt, until every call has its answer."""
        try:
            while True:
                if failures:
                    await self._pool.pause(failures)
                    self._give_up(flight)
                batch = [call for call in flight.calls if not call.answer.done()]
                if not batch:
                    break
                endpoint = self._pool.pick()
                if not await self._renew_ids(endpoint, batch):
                    failures += 1
                    continue
                if not (batch := [call for call in batch if not call.answer.done()]):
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

    def _fail(self, flight: _Flight, error: Exception) -> None:
        """After a bug in this client: its callers hear of it now and not at their deadline."""
        for call in flight.calls:
            call.fail(Fault(f"internal client error: {error!r}"))

    def _end(self, flight: _Flight) -> None:
        self._flights.discard(flight)
        self._launch_soon()

    async def _renew_ids(self, endpoint: Endpoint, batch: Sequence[Call]) -> bool:
        """Create the missing request ids from cluster time. Returns False if the member did not respond."""
        clock, calls = self._pool.clock, _need_ids(batch)
        if calls and not clock.is_synchronized:
            try:
                await self._pool.synchronize(endpoint, self._patience_s(batch))
            except RaftosError as error:
                self._pool.learn(endpoint, error)
                unsent = NotReady(error.message) if isinstance(error, OutcomeUnknown) else error
                self._settle(batch, [unsent] * len(batch))
                return False
        for call in calls:
            call.mint_again(clock.mint())
            call.needs_id = not clock.is_synchronized
        return True

    async def _attempt(self, endpoint: Endpoint, batch: Sequence[Call]) -> bool:
        """One attempt for all of a batch. Returns whether the member could serve all of it."""
        try:
            answer = await self._pool.send(endpoint, _request(batch), self._patience_s(batch))
        except RaftosError as error:
            return self._served(endpoint, batch, error)
        return self._served(endpoint, batch, answer)

    def _patience_s(self, batch: Sequence[Call]) -> float:
        """How long an attempt may take."""
        remaining_s = max([call.deadline for call in batch]) - time.monotonic()
        return max(0.001, min(self._attempt_timeout_s, remaining_s))

    def _served(
        self,
        endpoint: Endpoint,
        batch: Sequence[Call],
        answer: Answer | RaftosError,
        *,
        may_split: bool = False,
    ) -> bool:
        """Give the calls what came of an attempt. Returns whether the member could serve all of them."""
        outcomes: Sequence[Outcome]
        try:
            outcomes = _outcomes(answer, len(batch))
        except RaftosError as error:
            outcomes = [error] * len(batch)
        if may_split and len(batch) >= SPLIT_ITEMS and set(map(type, outcomes)) == {msgspec.Raw}:
            half = len(batch) // 2
            trouble = self._settle(batch[:half], outcomes[:half])
            self._loop.call_soon(self._settle, batch[half:], outcomes[half:])
        else:
            trouble = self._settle(batch, outcomes)
        self._pool.learn(endpoint, trouble)
        return trouble is None

    def _settle(self, batch: Sequence[Call], outcomes: Sequence[Outcome]) -> RaftosError | None:
        """Give every call its outcome; returns a retryable error among them, if there is one."""
        trouble = None
        for call, outcome in zip(batch, outcomes, strict=True):
            if isinstance(outcome, RaftosError):
                self._failed(call, outcome)
                trouble = outcome if outcome.retryable else trouble
            elif not call.answer.done():
                call.answer.set_result(outcome)
        return trouble

    def _failed(self, call: Call, error: RaftosError) -> None:
        """An attempt did not serve the call: the call ends with the error, unless it may fly again."""
        if isinstance(error, Expired) and call.maybe_applied:
            call.fail(OutcomeUnknown(f"{error.message}; an earlier attempt may have been applied"))
        elif isinstance(error, Expired) and not call.has_expired:
            call.needs_id = call.has_expired = True
            self._pool.clock.valid_until_s = 0.0
        elif error.retryable:
            call.failed(error)
            call.needs_id &= not call.maybe_applied
        else:
            call.fail(error)

    def _give_up(self, flight: _Flight) -> None:
        for call in flight.calls:
            if not call.worth_an_attempt():
                call.fail(self._late(call))

    def _late(self, call: Call, *, in_flight: bool = False) -> RaftosError:
        return call.verdict(f"within {self._timeout_s:g} s", in_flight=in_flight)

    def _watch(self, deadline: float) -> None:
        # Never sooner than that, so that thousands of deadlines in a row cost a few looks and not thousands.
        delay_s = max(LAST_WORD_S, deadline + LAST_WORD_S - time.monotonic())
        self._deadline_timer = self._loop.call_later(delay_s, self._expire)

    def _expire(self) -> None:
        """End the calls whose deadline has passed, and wait for the next deadline."""
        self._deadline_timer = None
        now = time.monotonic() - LAST_WORD_S
        later = []
        for call, in_flight in self._open_calls():
            if call.deadline > now:
                later.append(call.deadline)
            else:
                call.fail(self._late(call, in_flight=in_flight))
        if later:
            self._watch(min(later))

    def _open_calls(self) -> Iterator[tuple[Call, bool]]:
        """Every call without an answer, and whether an attempt of it is under way."""
        for flight in self._flights:
            yield from ((call, flight.in_flight) for call in flight.calls if not call.answer.done())
        yield from ((call, False) for call in self._waiting if not call.answer.done())


def _need_ids(batch: Sequence[Call]) -> list[Call]:
    return [call for call in batch if call.needs_id]


def _request(batch: Sequence[Call]) -> Request:
    head = b"\x81\xa5items\xdd" + len(batch).to_bytes(4, "big")
    return Request("POST", "/v1/batch", b"".join((head, *[call.item for call in batch])), MSGPACK)


def _outcomes(answer: Answer | RaftosError, expected: int) -> list[Outcome]:
    """One outcome for each call. Raises Broken for an answer that makes no sense, and the error for one."""
    if isinstance(answer, RaftosError):
        raise answer
    try:
        results = _decode_batch(answer.body).results
    except msgspec.MsgspecError as error:
        raise Broken(f"cannot decode the batch response: {error}") from error
    if len(results) != expected:
        raise Broken(f"a batch of {expected} requests returned {len(results)} results")
    return [error_from(result.error) if result.error else result.ok for result in results]
