"""One gRPC call on an HTTP/2 stream: its messages in both directions, and its status.

A client may send only what the stream's flow-control window allows. That window grows when the handler asks
for a message, so an unauthenticated or waiting call buffers at most `WINDOW_BYTES`.
"""

from __future__ import annotations

import asyncio
import re
import time
from collections import deque
from collections.abc import Callable, Iterable
from typing import Any, Protocol

from raftos.api.http.buffered_body import RECEIVE_S, SMALL_BYTES
from raftos.common.fair_queue import FairQueue, Ticket
from raftos.errors import RaftosError
from raftos.gateways.etcd.errors import EXHAUSTED, INTERNAL, UNIMPLEMENTED
from raftos.gateways.etcd.grpc.parse_queue import ITERATION_S

# The time for a call without a `grpc-timeout`, as in etcd, and the most that one gets.
DEADLINE_S = 7.0
MAX_DEADLINE_S = 60.0

MAX_RUNNING = 128
"""How many reads of a connection, and how many other unary calls, run or have an unsent response."""

WINDOW_BYTES = 65_535
"""HTTP/2's default window."""
FULL_BYTES = 1024 * 1024
_PREFIX_BYTES = 5
"""A message starts with a compression flag and its length."""
_TIMEOUT = re.compile(rb"([0-9]{1,8})([HMSmun])")
_UNITS_S = {b"H": 3_600, b"M": 60, b"S": 1, b"m": 1e-3, b"u": 1e-6, b"n": 1e-9}


class StatusError(Exception):
    """Ends a call with a gRPC status code and message."""

    def __init__(self, code: int, message: str) -> None:
        super().__init__(message)
        self.code = code
        self.message = message


def bug_status(error: Exception) -> tuple[int, str]:
    return INTERNAL, f"etcdserver: a bug in raftos: {type(error).__name__}"


class Slots:
    """Limits how many calls run at a time, and how many have large messages."""

    def __init__(self, max_large: int) -> None:
        self._running: FairQueue | None = None
        self.large = asyncio.Semaphore(max_large)

    def request(self, deadline: float, rejection: Callable[[], RaftosError]) -> Ticket:
        """Claim a turn to run."""
        if self._running is None:
            self._running = FairQueue(MAX_RUNNING, rejection)
        return self._running.request("", 0, 1, deadline)


class Carrier(Protocol):
    """What a call needs from its connection."""

    remote: str
    certificate: dict[str, Any] | None
    certificate_names: object
    valid_token: bytes | None
    slots: Slots
    read_slots: Slots

    async def serve(self, call: Call) -> None: ...

    def note_authenticated(self) -> None: ...

    def acknowledge(self, call: Call) -> None: ...

    def widen_window(self, call: Call, size_bytes: int) -> None: ...

    def flush_soon(self, call: Call) -> None: ...


class Call:
    def __init__(
        self, connection: Carrier, stream_id: int, headers: dict[bytes, bytes], arrived_s: float
    ) -> None:

        # When the headers arrived, and how long the latest data waited for the parser.
        self.arrived_s = arrived_s
        self.queued_s = 0.0

        self.connection = connection
        self.slots = connection.slots
        """The handler may choose others before it receives a message."""
        self.stream_id = stream_id
        self.headers = headers
        self.token = headers.get(b"token") or headers.get(b"authorization", b"")
        self.deadline = arrived_s + min(MAX_DEADLINE_S, self.timeout_s(DEADLINE_S))
        """When a unary call times out."""
        self.is_started = False
        """Whether a task or a batch serves the call. Until then, it waits for its message."""
        self.may_have_effect = False
        """Whether a unary call has reached the member, after which its client must not repeat a write."""
        self.has_large_value = False
        """Whether a batch has found that the value of the requested key is large."""
        self.task: asyncio.Task[None] | None = None
        """The call's own task. A batch's task is not cancelled with one of its calls."""
        self.turn: Ticket | None = None
        """A batched call's place among the running ones, which it keeps until its response is sent."""
        self.is_stream = False
        """Whether the call lasts until the client ends it."""
        self.is_unavailable = False
        """Whether another member may serve the call, even if its status is not UNAVAILABLE."""
        self.is_half_closed = False
        self.has_sent_headers = False
        self.status: tuple[int, str] | None = None
        self.output: deque[bytes | memoryview] = deque()
        self.output_bytes = 0
        self.progress_s = arrived_s
        """When the client last read some of the output, or had nothing to read."""
        self.input = bytearray()
        self._window_bytes = WINDOW_BYTES
        self.unacknowledged_bytes = 0
        """The input that counts against the windows. It is acknowledged when the handler needs more."""
        self._holds_large_slot = False
        self._reservation: Ticket | None = None
        self._readable = asyncio.Event()
        self._written = asyncio.Event()

    # The handler's side

    def timeout_s(self, default_s: float) -> float:
        found = _TIMEOUT.fullmatch(self.headers.get(b"grpc-timeout", b""))
        return int(found[1]) * _UNITS_S[found[2]] if found else default_s

    @property
    def is_late(self) -> bool:
        """Whether the call has waited for the parser for longer than it has left."""
        return self.queued_s > ITERATION_S and self.queued_s > self.deadline - time.monotonic()

    def serve_alone(self) -> None:
        """Serve the call from its start in a task of its own, unless it has ended."""
        self.is_started = True
        if self.turn is not None:
            self.turn.release()
        if self.status is None:
            self.task = asyncio.create_task(self.connection.serve(self))

    async def receive(self, max_bytes: int, reserve: Callable[[int], Ticket] | None = None) -> bytes | None:
        """Return the next message, or None after the last. Raises StatusError, or a rejection.

        `reserve(size)` claims the memory for a large message, until the call ends.
        """
        if not await self._fill(_PREFIX_BYTES):
            return None
        if self.input[0]:
            raise StatusError(UNIMPLEMENTED, "raftos does not accept compressed messages")
        if (size := int.from_bytes(self.input[1:_PREFIX_BYTES])) > max_bytes:
            raise StatusError(EXHAUSTED, f"grpc: received message larger than max ({size} vs. {max_bytes})")
        if (end := _PREFIX_BYTES + size) > WINDOW_BYTES:
            await self.reserve_large_slot()
        if reserve is not None and end > SMALL_BYTES:
            self._reservation = reserve(end)
            await self._reservation.wait()
            too_slow = asyncio.get_running_loop().call_later(RECEIVE_S, self._reservation.release)
            await self._fill(end)
            too_slow.cancel()
        await self._fill(end)
        message = bytes(self.input[_PREFIX_BYTES:end])
        del self.input[:end]
        return message

    @property
    def message_bytes(self) -> int:
        """The size of the next message, as far as it is known. A compressed one counts as huge."""
        return int.from_bytes(self.input[:_PREFIX_BYTES])

    def peek(self) -> bytes:
        """Return the next message, which must be complete and not compressed, without consuming it."""
        return bytes(self.input[_PREFIX_BYTES : _PREFIX_BYTES + self.message_bytes])

    @property
    def has_message(self) -> bool:
        return len(self.input) >= _PREFIX_BYTES + int.from_bytes(self.input[1:_PREFIX_BYTES])

    async def _fill(self, size_bytes: int) -> bool:
        """Wait for this much input. Return False if the client has finished without a further byte."""
        while len(self.input) < size_bytes:
            if self.is_half_closed:
                if self.input:
                    raise StatusError(INTERNAL, "the request ends in the middle of a message")
                return False
            self.connection.acknowledge(self)
            if size_bytes > self._window_bytes:
                self._window_bytes = size_bytes
                self.connection.widen_window(self, size_bytes)
            self._readable.clear()
            await self._readable.wait()
        return True

    async def reserve_large_slot(self) -> None:
        """Wait until the connection has room for a large request or response; the call keeps it."""
        if not self._holds_large_slot:
            await self.slots.large.acquire()
            self._holds_large_slot = True

    def send(self, first: bytes, *rest: bytes) -> None:
        """Queue one message, which is the concatenation of the parts."""
        size_bytes = len(first) + sum(map(len, rest))
        self._queue(size_bytes.to_bytes(_PREFIX_BYTES) + first)
        for part in filter(None, rest):
            self._queue(part)

    def send_variants(self, starts: Iterable[bytes], end: bytes) -> None:
        """Queue a message for each of `starts`, all with the same end."""
        heads = [(len(start) + len(end)).to_bytes(_PREFIX_BYTES) + start for start in starts]
        self._queue(end.join([*heads, b""]))

    def _queue(self, data: bytes) -> None:
        if self.status is not None:
            return
        if not self.output:
            self.progress_s = time.monotonic()
            self.connection.flush_soon(self)
        self.output.append(data)
        self.output_bytes += len(data)

    @property
    def is_full(self) -> bool:
        return self.output_bytes > FULL_BYTES

    async def drained(self, max_bytes: int = FULL_BYTES) -> None:
        """Wait until at most this much is unsent. The connection resets a call whose client stops reading."""
        while self.output_bytes > max_bytes:
            self._written.clear()
            await self._written.wait()

    def end(self, code: int, message: str = "") -> None:
        """Send the status after the queued messages, and stop the handler."""
        if self.status is None:
            self.status = code, message
            self.connection.flush_soon(self)
            self._written.set()
            if self.task is not None and self.task is not asyncio.current_task():
                self.task.cancel()
            if self._reservation is not None:
                self._reservation.release()

    # The connection's side

    def feed(self, data: bytes) -> None:
        self.unacknowledged_bytes += len(data)
        self.input += data
        self._readable.set()

    def half_close(self) -> None:
        self.is_half_closed = True
        self._readable.set()

    def take_output(self, max_bytes: int) -> bytes:
        """Return the next output, which may span many messages."""
        pieces = []
        while self.output and max_bytes:
            piece = self.output.popleft()
            if len(piece) > max_bytes:
                self.output.appendleft(memoryview(piece)[max_bytes:])
                piece = piece[:max_bytes]
            pieces.append(piece)
            max_bytes -= len(piece)
        taken = b"".join(pieces)
        self.output_bytes -= len(taken)
        self.progress_s = time.monotonic()
        self._written.set()
        return taken

    async def finished(self) -> None:
        """Wait until the call has its status, and a unary one has little left to send."""
        while self.status is None or (not self.is_stream and self.output_bytes > WINDOW_BYTES):
            self._written.clear()
            await self._written.wait()
        if self.task is not None:
            await asyncio.wait([self.task])

    def close(self) -> None:
        """Release everything, once the stream is closed."""
        self.status = self.status or (INTERNAL, "")
        if self.task is not None:
            self.task.cancel()
        if self.turn is not None:
            self.turn.release()
        self.output.clear()
        self.output_bytes = 0
        self._written.set()
        self.input.clear()
        if self._reservation is not None:
            self._reservation.release()
        if self._holds_large_slot:
            self._holds_large_slot = False
            self.slots.large.release()
