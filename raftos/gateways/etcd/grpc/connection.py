"""One HTTP/2 connection that carries gRPC calls.

h2 validates frames and tracks stream states and windows. This module adds the limits that h2 leaves to its
user, so that one client can neither exhaust the member's memory nor hold up its event loop.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Protocol
from urllib.parse import quote

import structlog
from h2 import events
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.errors import ErrorCodes
from h2.exceptions import H2Error
from h2.settings import SettingCodes, Settings
from hyperframe.frame import GoAwayFrame

from raftos.gateways.etcd.errors import UNAVAILABLE
from raftos.gateways.etcd.grpc.call import WINDOW_BYTES, Call, Slots, StatusError, bug_status
from raftos.gateways.etcd.grpc.header_encoder import CachingEncoder
from raftos.gateways.etcd.grpc.parse_queue import ParseQueue

MAX_STREAMS = 1_000
MAX_LARGE = 4
"""How many calls may have a large request or response at a time."""
MAX_HEADER_BYTES = 16 * 1024
MAX_UNPARSED_BYTES = 64 * 1024
"""The limit on an incomplete frame or header block, which h2 would buffer up to 16 MiB."""
CONNECTION_WINDOW_BYTES = 4 * 1024 * 1024
"""Also the limit on the input of calls that are not authenticated yet."""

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

# Headers are only looked up by name and never passed on, so h2's checks of their characters are not needed.
_CONFIG = H2Configuration(
    client_side=False,
    validate_inbound_headers=False,
    normalize_inbound_headers=False,
    validate_outbound_headers=False,
    normalize_outbound_headers=False,
)
_PING_FRAME_BYTES = 17
_RESPONSE = ((b":status", b"200"), (b"content-type", b"application/grpc"))
_CONTROL = frozenset({
    events.PingReceived, events.PingAckReceived, events.StreamReset, events.RemoteSettingsChanged,
    events.SettingsAcknowledged, events.PriorityUpdated, events.UnknownFrameReceived,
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


class _Server(H2Connection):
    MAX_CLOSED_STREAMS = 2 * MAX_STREAMS
    _next_scan = 0
    ended_streams = 0
    """How many of `streams` have ended, which h2 removes only when it counts them."""

    @property
    def open_inbound_streams(self) -> int:
        """An upper bound, exact near the limit. h2 would scan all streams for each new one."""
        count = len(self.streams) - self.ended_streams
        if count < MAX_STREAMS and len(self.streams) < self._next_scan:
            return count
        count = super().open_inbound_streams
        self._next_scan = 2 * count
        self.ended_streams = 0
        return count


class Http2Connection:
    def __init__(
        self,
        application: Application,
        transport: asyncio.Transport,
        remote: str,
        should_dismiss: Callable[[], bool],
    ) -> None:
        self._should_dismiss = should_dismiss
        self._last_stream_id: int | None = None
        """Once a graceful GOAWAY was sent, the last stream that is served."""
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
        self._unparsed_bytes = self._released_bytes = self._control_frames = 0
        self._is_flushing = self._is_writing_paused = self._is_reading_paused = False
        self._is_stopping = self._is_closed = self._has_pinged = False
        self._h2 = _Server(_CONFIG)
        self._h2.encoder = CachingEncoder()
        limits = {
            SettingCodes.MAX_CONCURRENT_STREAMS: MAX_STREAMS,
            SettingCodes.MAX_HEADER_LIST_SIZE: MAX_HEADER_BYTES,
        }
        self._h2.local_settings = Settings(client=False, initial_values=limits)
        self._h2.decoder.max_header_list_size = MAX_HEADER_BYTES
        self._h2.initiate_connection()
        self._h2.increment_flow_control_window(CONNECTION_WINDOW_BYTES - WINDOW_BYTES)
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
        self._output += self._h2.data_to_send()
        try:
            received = self._h2.receive_data(data)
        except (H2Error, ValueError):  # The latter for text that is not a number, or not UTF-8.
            self._close(ErrorCodes.PROTOCOL_ERROR)
            return
        self._output += (reply := self._h2.data_to_send())
        # Input that has no effect is part of an incomplete frame or header block.
        self._unparsed_bytes = 0 if received or reply else self._unparsed_bytes + len(data)
        kinds = list(map(type, received))
        self._control_frames += sum(map(_CONTROL.__contains__, kinds))
        if self._unparsed_bytes > MAX_UNPARSED_BYTES or self._control_frames > MAX_CONTROL_FRAMES:
            self._close(ErrorCodes.ENHANCE_YOUR_CALM)
        elif events.ConnectionTerminated in kinds:
            self._close(ErrorCodes.NO_ERROR)
        else:
            for event in received:
                self._handle(event)
            for call in self._to_offer:
                if not call.is_started and call.status is None:
                    self._application.offer(call)
            self._to_offer.clear()
            if len(reply) == _PING_FRAME_BYTES and events.PingReceived in kinds:
                self._flush_later()
            elif self._output:
                self.flush_soon()

    def _handle(self, event: events.Event) -> None:
        if isinstance(event, events.RequestReceived):
            self._start_call(event.stream_id, dict(event.headers))
        elif isinstance(event, events.DataReceived):
            if call := self._calls.get(event.stream_id):
                call.queued_s = time.monotonic() - self._slice_arrived_s
                call.feed(event.data, event.flow_controlled_length)
                self._to_offer[call] = None
            else:
                self.release(event.flow_controlled_length)
        elif isinstance(event, events.StreamEnded) and (call := self._calls.get(event.stream_id)):
            call.half_close()
            self._to_offer[call] = None
        elif isinstance(event, events.StreamReset) and (call := self._calls.get(event.stream_id)):
            self._drop(call)

    def _start_call(self, stream_id: int, headers: dict[bytes, bytes]) -> None:
        is_grpc = headers.get(b"content-type", b"").startswith(b"application/grpc")
        if is_grpc and not self._is_stopping:
            call = self._calls[stream_id] = Call(self, stream_id, headers, self._slice_arrived_s)
            self._to_offer[call] = None
            return
        self.flush_soon()
        with suppress(H2Error):  # The client has reset the stream already.
            # A gRPC client retries a refused call at another member.
            self._h2.reset_stream(
                stream_id, ErrorCodes.REFUSED_STREAM if is_grpc else ErrorCodes.HTTP_1_1_REQUIRED
            )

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

    def release(self, size_bytes: int) -> None:
        """Let the client send this much more on the connection."""
        self._released_bytes += size_bytes
        if self._released_bytes > CONNECTION_WINDOW_BYTES // 8 and not self._is_closed:
            self._h2.increment_flow_control_window(self._released_bytes)
            self._released_bytes = 0
            self.flush_soon()

    def open_window(self, call: Call, size_bytes: int) -> None:
        self._h2.increment_flow_control_window(size_bytes, call.stream_id)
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
        left_bytes = FLUSH_BYTES
        for call in () if self._is_writing_paused else list(self._unsent):
            left_bytes -= self._write(call, left_bytes)
            if left_bytes <= 0:
                self.flush_soon()
                break
        if output := self._output + self._h2.data_to_send():
            self._output.clear()
            self._transport.write(output)

    def _write(self, call: Call, max_bytes: int) -> int:
        """Send what the windows allow, and the status after the last message. Return the bytes sent."""
        h2 = self._h2
        stream_id = call.stream_id
        sent_bytes = 0
        del self._unsent[call]
        if call.output and not call.has_sent_headers:
            call.has_sent_headers = True
            h2.send_headers(stream_id, _RESPONSE)
        while call.output:
            size = min(
                h2.local_flow_control_window(stream_id), h2.max_outbound_frame_size, max_bytes - sent_bytes
            )
            if size <= 0:
                self._unsent[call] = None  # Behind the others, so that they take turns.
                return sent_bytes
            piece = call.take_output(size)
            h2.send_data(stream_id, piece)
            sent_bytes += len(piece)
            self._control_frames = max(0, self._control_frames - 2)
        if call.status is not None:
            code, message = call.status
            if (code == UNAVAILABLE or call.is_unavailable) and self._should_dismiss():
                self._send_goaway()  # Before the status, so that the client's retry takes a new connection.
            trailers = [*(() if call.has_sent_headers else _RESPONSE), (b"grpc-status", b"%d" % code)]
            if message:
                trailers.append((b"grpc-message", quote(message[:1_000], " :;,()").encode()))
            h2.send_headers(stream_id, trailers, end_stream=True)
            if not call.is_half_closed:
                h2.reset_stream(stream_id)
            h2.ended_streams += 1
            self._drop(call)
        return sent_bytes

    def _send_goaway(self) -> None:
        """Accept no further calls, and let the others finish. h2's own GOAWAY would end them."""
        if not self._is_stopping:
            self._is_stopping = True
            self._last_stream_id = self._h2.highest_inbound_stream_id
            self._output += self._h2.data_to_send()
            self._output += GoAwayFrame(last_stream_id=self._last_stream_id).serialize()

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
        elif self._last_stream_id is not None and not self._calls:
            self._close(ErrorCodes.NO_ERROR)
        elif now_s - self.input_s > PING_AFTER_S and not self._has_pinged and not self._is_closed:
            self._has_pinged = True
            self._h2.ping(bytes(8))
            self.flush_soon()
        for call in list(self._calls.values()):
            if call.output and now_s - call.progress_s > STALLED_S:
                self._h2.reset_stream(call.stream_id, ErrorCodes.CANCEL)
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
        self._close(ErrorCodes.NO_ERROR)

    def _close(self, code: ErrorCodes) -> None:
        if not self._is_closed:
            self._h2.close_connection(code, last_stream_id=self._last_stream_id)
            self._transport.write(self._output + self._h2.data_to_send())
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
        call.close()
