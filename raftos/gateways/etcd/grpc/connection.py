"""One HTTP/2 connection that carries gRPC calls.

ngh2 validates frames and tracks stream states and windows. This module adds the limits that it leaves to its
user, so that one client can neither exhaust the member's memory nor hold up its event loop.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Callable
from typing import Any, Protocol
from urllib.parse import quote

import ngh2
import structlog
from ngh2 import ErrorCode, Setting

from raftos.gateways.etcd.errors import UNAVAILABLE
from raftos.gateways.etcd.grpc.authority import MAX_FRAME_BYTES, AuthorityPatch
from raftos.gateways.etcd.grpc.call import Call, Slots, StatusError, bug_status
from raftos.gateways.etcd.grpc.parse_queue import ParseQueue

MAX_STREAMS = 1_000
MAX_LARGE = 4
"""How many calls may have a large request or response at a time."""
MAX_HEADER_BYTES = 16 * 1024
ANONYMOUS_WINDOW_BYTES = 4 * 1024 * 1024
"""The limit on a connection's unread input, until one of its calls is authenticated."""
AUTHENTICATED_WINDOW_BYTES = 1024**3
"""Then only the streams' windows limit it. libnghttp2 reopens a window once half of it is acknowledged, so
this must be more than twice the input of all calls that wait, or they would block the running ones.
"""

# The burst and the rate of pings, resets and settings, besides two for each data frame that is sent.
MAX_CONTROL_FRAMES = 2 * MAX_STREAMS
CONTROL_FRAMES_PER_S = 100

PING_REPLY_S = 0.02
"""How long the reply to a ping waits for a response. Go clients ping after each, so this saves a write."""
PING_AFTER_S = 60.0
SILENT_S = 80.0
STALLED_S = 60.0
"""A call whose client reads nothing of its output for this long is reset."""

# How much one connection parses and writes before the event loop serves others.
SLICE_BYTES = 8 * 1024
FLUSH_BYTES = 1024 * 1024

MAX_SLICES = 96
"""Input is read ahead of the parser, so that a call's wait for it counts against the call's deadline."""

_CONFIG = ngh2.Configuration(
    auto_window_update=False,
    max_inbound_header_list_size=MAX_HEADER_BYTES,
    max_continuations=1,
    stream_reset_rate_limit=(2**32, 2**32),  # They count as control frames, whose limit follows the output.
)
_SETTINGS = {Setting.MAX_CONCURRENT_STREAMS: MAX_STREAMS, Setting.MAX_HEADER_LIST_SIZE: MAX_HEADER_BYTES}
_PING_FRAME_BYTES = 17
_RESPONSE = ((b":status", b"200"), (b"content-type", b"application/grpc"))
_CONTROL = frozenset({
    ngh2.PingReceived, ngh2.PingAcknowledged, ngh2.StreamReset, ngh2.SettingsReceived,
    ngh2.SettingsAcknowledged, ngh2.PriorityUpdateReceived,
})  # fmt: skip

_log = structlog.get_logger(__name__)


class Application(Protocol):
    parse_queue: ParseQueue

    def offer(self, call: Call) -> None:
        """Start a call, or leave it until it has more input."""

    async def serve(self, call: Call) -> None:
        """Serve one call. Raises StatusError."""

    def check(self, call: Call) -> None:
        """Called once a second for each running call, which it may end."""


class Http2Connection:
    def __init__(
        self,
        application: Application,
        transport: asyncio.Transport,
        remote: str,
        should_dismiss: Callable[[], bool],
    ) -> None:
        self._should_dismiss = should_dismiss
        self.remote = remote
        self.certificate: dict[str, Any] | None = transport.get_extra_info("peercert")
        """The client's verified certificate."""
        self.certificate_names: object = tuple(
            map((self.certificate or {}).get, ("issuer", "subjectAltName"))
        )
        """The parts of that certificate that determine the client's identity."""
        self.valid_token: bytes | None = None
        """The token of the last authenticated call, which is empty if it needed none."""
        self.slots = Slots(MAX_LARGE)
        self.read_slots = Slots(MAX_LARGE)
        """Separate, because a write keeps its slot while the disks sync."""
        self.input_s = time.monotonic()
        self._application = application
        self._transport = transport
        self._loop = asyncio.get_running_loop()
        self._calls: dict[int, Call] = {}
        self._unsent: dict[Call, None] = {}
        self._to_offer: dict[Call, None] = {}
        """The calls with input in the slice that is being parsed."""
        self._input: deque[tuple[float, bytes]] = deque()
        """The slices that are not parsed yet, each with its time of arrival."""
        self._slice_arrived_s = 0.0
        self._output = bytearray()
        self._ping_timer: asyncio.TimerHandle | None = None
        self._control_frames = 0
        self._to_reset: list[int] = []
        """The streams that got their status while the client was still sending."""
        self._is_flushing = self._is_writing_paused = self._is_reading_paused = False
        self._is_stopping = self._is_closed = self._has_pinged = False
        self._has_sent_goaway = self._is_authenticated = False
        self._patch = AuthorityPatch(MAX_HEADER_BYTES)
        self._h2 = ngh2.Connection(ngh2.Role.SERVER, _CONFIG)
        self._h2.initiate_connection(_SETTINGS)
        self._h2.set_local_window_size(ANONYMOUS_WINDOW_BYTES)
        self.flush_soon()

    # Input

    def data_received(self, data: bytes) -> None:
        if not self._is_closed:
            self.input_s = time.monotonic()
            self._has_pinged = False
            for at in range(0, len(data), SLICE_BYTES):
                self._input.append((self.input_s, data[at : at + SLICE_BYTES]))
            self._parse()

    def _parse(self) -> None:
        self._application.parse_queue.run(self._parse_next)
        if len(self._input) > MAX_SLICES and not self._is_reading_paused:
            self._is_reading_paused = True
            self._transport.pause_reading()

    def _parse_next(self) -> bool:
        """Parse one slice of the input. Return whether another can follow."""
        if self._input and not self._is_writing_paused:
            self._slice_arrived_s, piece = self._input.popleft()
            self._parse_slice(piece)
        if self._is_closed:
            return False
        if self._unsent:  # A window may have opened.
            self.flush_soon()
        if self._is_reading_paused and len(self._input) < MAX_SLICES:
            self._is_reading_paused = False
            self._transport.resume_reading()
        return bool(self._input) and not self._is_writing_paused

    def _parse_slice(self, data: bytes) -> None:
        try:
            self._h2.receive_data(data if self._patch.is_done else self._patch.feed(data))
        except ngh2.ProtocolError:
            self._disconnect()
            return
        self._output += (reply := self._h2.data_to_send())
        received = self._h2.events()
        kinds = list(map(type, received))
        self._control_frames += sum(map(_CONTROL.__contains__, kinds))
        if ngh2.ConnectionClosed in kinds:
            self._disconnect()
        elif self._control_frames > MAX_CONTROL_FRAMES:
            self._close(ErrorCode.ENHANCE_YOUR_CALM)
        elif ngh2.GoAwayReceived in kinds:
            self._close(ErrorCode.NO_ERROR)
        else:
            for event in received:
                self._handle(event)
            for call in self._to_offer:
                if not call.is_started and call.status is None:
                    self._application.offer(call)
            self._to_offer.clear()
            if len(reply) == _PING_FRAME_BYTES and ngh2.PingReceived in kinds and not self._h2.want_write:
                self._flush_later()
            elif self._output or self._h2.want_write:
                self.flush_soon()

    def _handle(self, event: ngh2.Event) -> None:
        if isinstance(event, ngh2.RequestReceived):
            self._start_call(event)
        elif isinstance(event, ngh2.DataReceived):
            if call := self._calls.get(event.stream_id):
                call.queued_s = time.monotonic() - self._slice_arrived_s
                call.feed(event.data)
                if event.end_stream:
                    call.half_close()
                self._to_offer[call] = None
            else:
                self._h2.acknowledge_received_data(len(event.data), event.stream_id)
        elif isinstance(event, ngh2.TrailersReceived) and (call := self._calls.get(event.stream_id)):
            call.half_close()
            self._to_offer[call] = None
        elif isinstance(event, ngh2.StreamClosed) and (call := self._calls.get(event.stream_id)):
            self._drop(call)

    def _start_call(self, request: ngh2.RequestReceived) -> None:
        headers = dict(request.headers)
        is_grpc = headers.get(b"content-type", b"").startswith(b"application/grpc")
        if is_grpc and not self._is_stopping:
            call = Call(self, request.stream_id, headers, self._slice_arrived_s)
            if request.end_stream:
                call.half_close()
            self._calls[request.stream_id] = call
            self._to_offer[call] = None
        else:  # A gRPC client retries a refused call at another member.
            code = ErrorCode.REFUSED_STREAM if is_grpc else ErrorCode.HTTP_1_1_REQUIRED
            self._h2.reset_stream(request.stream_id, code)

    async def serve(self, call: Call) -> None:
        """Serve a call by itself, and end it."""
        try:
            await self._application.serve(call)
        except StatusError as status:
            call.end(status.code, status.message)
        except Exception as error:  # noqa: BLE001 - a bug must not break the connection
            _log.exception("internal error while serving an etcd call")
            call.end(*bug_status(error))
        else:
            call.end(0)

    def note_authenticated(self) -> None:
        """Lift the limit on the input of a client without credentials."""
        if not (self._is_authenticated or self._is_closed):
            self._is_authenticated = True
            self._h2.set_local_window_size(AUTHENTICATED_WINDOW_BYTES)
            self.flush_soon()

    def acknowledge(self, call: Call) -> None:
        """Let the client replace the input that a call has received so far."""
        if call.unacknowledged_bytes and not self._is_closed:
            self._h2.acknowledge_received_data(call.unacknowledged_bytes, call.stream_id)
            call.unacknowledged_bytes = 0
            if self._h2.want_write and call.status is None:  # A call that has ended is flushed anyway.
                self.flush_soon()

    def widen_window(self, call: Call, size_bytes: int) -> None:
        self._h2.set_local_window_size(size_bytes, stream_id=call.stream_id)
        self.flush_soon()

    # Output

    def flush_soon(self, call: Call | None = None) -> None:
        """Write once for all responses of a loop iteration."""
        if call is not None:
            self._unsent[call] = None
        if not self._is_flushing:
            self._is_flushing = True
            self._loop.call_soon(self._flush)

    def _flush_later(self) -> None:
        if self._ping_timer is None:
            self._ping_timer = self._loop.call_later(PING_REPLY_S, self._flush_overdue)

    def _flush_overdue(self) -> None:
        self._ping_timer = None
        if self._output:
            self.flush_soon()

    def _flush(self) -> None:
        self._is_flushing = False
        if self._is_closed or self._transport.is_closing():
            return
        left_bytes = min(FLUSH_BYTES, self._h2.remote_window_size)
        for call in () if self._is_writing_paused else list(self._unsent):
            if left_bytes > 0 or not call.output:
                left_bytes -= self._write(call, left_bytes)
        is_open = self._serialize()
        if is_open and self._to_reset:  # Only now, because a reset would overtake the response.
            for stream_id in self._to_reset:
                self._h2.reset_stream(stream_id, ErrorCode.NO_ERROR)
            self._to_reset.clear()
            is_open = self._serialize()
        if not is_open:
            return
        if self._output:
            output = self._output
            self._output = bytearray()
            self._transport.write(output)
        if self._h2.want_write or (self._unsent and left_bytes <= 0 < self._h2.remote_window_size):
            self.flush_soon()

    def _serialize(self) -> bool:
        """Move ngh2's frames to the output, and return whether the connection is still open."""
        self._output += self._h2.data_to_send()
        closed = self._h2.events()
        if ngh2.ConnectionClosed in map(type, closed):
            self._disconnect()
            return False
        for event in closed:
            self._handle(event)
        return True

    def _write(self, call: Call, max_bytes: int) -> int:
        """Send what the windows allow, and the status after the last message. Return the bytes sent."""
        del self._unsent[call]
        sent_bytes = self._write_messages(call, max_bytes) if call.output else 0
        if call.output:
            self._unsent[call] = None  # Behind the others, so that they take turns.
        elif call.status is not None:
            self._write_status(call, *call.status)
        return sent_bytes

    def _write_messages(self, call: Call, max_bytes: int) -> int:
        if not call.has_sent_headers:
            call.has_sent_headers = True
            self._h2.send_response(call.stream_id, _RESPONSE)
        size_bytes = min(self._h2.stream_remote_window_size(call.stream_id), max_bytes)
        if size_bytes <= 0:
            return 0
        piece = call.take_output(size_bytes)
        self._h2.send_data(call.stream_id, piece)
        frames = 1 + len(piece) // MAX_FRAME_BYTES
        self._control_frames = max(0, self._control_frames - 2 * frames)
        return len(piece)

    def _write_status(self, call: Call, code: int, message: str) -> None:
        if (code == UNAVAILABLE or call.is_unavailable) and self._should_dismiss():
            self._send_goaway()  # Before the status, so that the client's retry takes a new connection.
        trailers = [(b"grpc-status", b"%d" % code)]
        if message:
            trailers.append((b"grpc-message", quote(message[:1_000], " :;,()").strip().encode()))
        if call.has_sent_headers:
            self._h2.send_trailers(call.stream_id, trailers)
        else:
            self._h2.send_response(call.stream_id, [*_RESPONSE, *trailers], end_stream=True)
        if not call.is_half_closed:
            self._to_reset.append(call.stream_id)
        self._drop(call)

    def _send_goaway(self) -> None:
        """Accept no further calls, and let the others finish."""
        if not self._is_stopping:
            self._is_stopping = True
            self._has_sent_goaway = True
            self._h2.send_goaway()

    def pause_writing(self) -> None:
        self._is_writing_paused = True

    def resume_writing(self) -> None:
        self._is_writing_paused = False
        self._loop.call_soon(self._parse)

    # Timeouts and closing

    @property
    def held_bytes(self) -> int:
        """The buffered requests, and the output that the client has not read during the last second."""
        stalled_s = time.monotonic() - 1
        return sum(len(piece) for _, piece in self._input) + sum(
            len(call.input) + (call.output_bytes if call.progress_s < stalled_s else 0)
            for call in self._calls.values()
        )

    def check_timeouts(self, now_s: float) -> None:
        self._control_frames = max(0, self._control_frames - CONTROL_FRAMES_PER_S)
        if now_s - self.input_s > SILENT_S:
            self._transport.abort()
        elif self._has_sent_goaway and not self._calls:
            self._close(ErrorCode.NO_ERROR)
        elif now_s - self.input_s > PING_AFTER_S and not self._has_pinged and not self._is_closed:
            self._has_pinged = True
            self._h2.ping(bytes(8))
            self.flush_soon()
        for call in list(self._calls.values()):
            if call.output and now_s - call.progress_s > STALLED_S:
                self._h2.reset_stream(call.stream_id, ErrorCode.CANCEL)
                self._drop(call)
                self.flush_soon()
            elif not call.is_started:  # Its own task limits the wait for its message.
                call.serve_alone()
            elif call.status is None:
                self._application.check(call)

    async def finish(self) -> None:
        """End the streams, let the other calls finish, and close the connection."""
        self._is_stopping = True
        for call in self._calls.values():
            if call.is_stream:
                call.end(UNAVAILABLE, "etcdserver: server stopped")
            elif not call.is_started:
                call.serve_alone()
        for call in list(self._calls.values()):
            await call.finished()
        self._flush()
        self._close(ErrorCode.NO_ERROR)

    def _close(self, code: ErrorCode) -> None:
        """Send a GOAWAY with this code, and disconnect."""
        if not self._is_closed:
            self._h2.terminate_connection(code)
            self._output += self._h2.data_to_send()
            self._disconnect()

    def _disconnect(self) -> None:
        self._transport.write(bytes(self._output))
        self._transport.close()
        self.connection_lost()

    def connection_lost(self) -> None:
        self._is_closed = True
        self._input.clear()
        self._output.clear()
        for call in list(self._calls.values()):
            self._drop(call)

    def _drop(self, call: Call) -> None:
        del self._calls[call.stream_id]
        self._unsent.pop(call, None)
        self.acknowledge(call)
        call.close()
