"""One TCP connection between two members: a handshake, then length-prefixed frames.

A frame is a 4-byte big-endian length followed by that many bytes. An empty frame is a keepalive ping and is
not delivered. Before authentication, frames are limited to 1 KiB and the handshake to two seconds; afterwards
frames are limited to 16 MiB. Any protocol violation closes the connection.

The owner's callbacks run on the event loop in the order `opened`, `established`, any number of `received` and
`receiving`, and `lost`. `opened` and `lost` are called exactly once. `receiving` reports progress on an
incomplete frame, at most every 50 ms, because on a slow link a large frame can take longer than an election
timeout although its sender is alive. These reports stop after 30 s for one frame, or a trickle of bytes could
keep a useless leader in place. Frames are never reordered.

Closing always aborts the connection, so that a peer that stopped reading cannot hold it open. Senders resend
what matters on the next link.
"""

from __future__ import annotations

import asyncio
import struct
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple, Protocol, cast

import msgspec

from raftos.consensus.links.handshake import HANDSHAKE_FRAME_BYTES, About, Dialling, Handshake, Refused

MAX_FRAME_BYTES = 16 * 1024 * 1024

_length = struct.Struct(">I")
_PING = _length.pack(0)
_TLS_HANDSHAKE = 0x160301
"""The first bytes of a TLS ClientHello (RFC 8446, 5.1). Read as a frame length, they exceed any limit."""

CLOSED_EARLY = "it closed the connection during the handshake; its log may say why"


class Settings(msgspec.Struct, frozen=True, kw_only=True):
    """Timeouts and size limits of peer links. Only tests change the defaults."""

    handshake_s: float = 2.0
    """The timeout for connecting, and separately for authenticating."""
    ping_after_s: float = 1.0
    """A link on which nothing was sent for this long carries a ping."""
    idle_timeout_s: float = 3.0
    """A link on which nothing arrived for this long is closed."""
    redial_first_s: float = 0.02
    redial_longest_s: float = 0.5
    reverse_after_s: float = 1.0
    """The member with the higher id also dials, once disconnected for 1 to 1.5 times this long."""
    progress_interval_s: float = 0.05
    max_progress_s: float = 30.0
    """For how long a slowly arriving frame counts as a sign that its sender is alive, in seconds."""
    overflow_bytes: int = 32 * 1024 * 1024
    """A link is closed if its write buffer exceeds this size, because the peer is not reading."""


DEFAULT_SETTINGS = Settings()


class Traffic(NamedTuple):
    """The bytes transferred over one link so far, including the handshake and length prefixes."""

    sent_bytes: int
    received_bytes: int


class Owner(Protocol):
    """The callbacks through which a link reports its life cycle and frames."""

    def opened(self, link: PeerLink) -> None: ...
    def established(self, link: PeerLink) -> None: ...
    def received(self, link: PeerLink, frames: list[bytes]) -> None: ...
    def receiving(self, link: PeerLink) -> None: ...
    def lost(self, link: PeerLink) -> None: ...


def join_frames(frames: Iterable[bytes]) -> bytes:
    """Concatenate frames with their length prefixes. Raises ValueError for an empty or oversized frame."""
    parts: list[bytes] = []
    for frame in frames:
        size_bytes = len(frame)
        if not 0 < size_bytes <= MAX_FRAME_BYTES:
            raise ValueError(f"a frame has 1 to {MAX_FRAME_BYTES} bytes, not {size_bytes}")
        parts += (_length.pack(size_bytes), frame)
    # One joined write is faster than writelines, measured with 1, 8 and 64 small frames.
    return b"".join(parts)


class FrameReader:
    """Reassembles length-prefixed frames from arbitrarily split reads."""

    def __init__(self, limit_bytes: int) -> None:
        self.limit_bytes = limit_bytes
        self._rest = bytearray()
        self._needed_bytes = 0

    @property
    def unfinished(self) -> bool:
        """Whether an incomplete frame is buffered."""
        return bool(self._rest)

    def feed(self, data: bytes) -> Iterator[bytes]:
        """Yield the frames that `data` completes, except pings. Raises Refused for an oversized frame.

        The caller must exhaust the iterator. `limit_bytes` is checked per frame, so it may be raised during
        iteration.
        """
        if self._rest:
            self._rest += data
            # Parse only once the frame is complete, so that a large frame in many reads takes linear time.
            if len(self._rest) < self._needed_bytes:
                return
            data = bytes(self._rest)
            self._rest.clear()
        start = 0
        size_bytes = len(data)
        while size_bytes - start >= 4:
            end = start + 4 + self._length_at(data, start)
            if end > size_bytes:
                break
            if end > start + 4:
                yield data[start + 4 : end]
            start = end
        self._buffer_rest(data[start:])

    def _length_at(self, data: bytes, start: int) -> int:
        """Read the length prefix at `start`. Raises Refused for TLS or an oversized frame."""
        length_bytes: int = _length.unpack_from(data, start)[0]
        if length_bytes >> 8 == _TLS_HANDSHAKE:
            raise Refused("it uses TLS and this member does not: `tls` must be the same on all members")
        if length_bytes > self.limit_bytes:
            raise Refused(f"it sent a frame longer than {self.limit_bytes} bytes")
        return length_bytes

    def _buffer_rest(self, rest: bytes) -> None:
        """Buffer the start of an incomplete frame, and note how many bytes complete it."""
        if rest:
            self._rest += rest
            self._needed_bytes = 4 if len(rest) < 4 else 4 + self._length_at(rest, 0)


class PeerLink(asyncio.Protocol):
    """One TCP connection to a peer: a handshake, then length-prefixed frames.

    `generation` tells it from earlier connections to the same peer, and is 0 until the handshake is done.
    """

    def __init__(self, owner: Owner, handshake: Handshake, settings: Settings) -> None:
        self.generation = 0
        self.closed = False
        self.reason = CLOSED_EARLY
        self.ended = asyncio.Event()
        self._owner = owner
        self._handshake = handshake
        self._settings = settings
        self._reader = FrameReader(HANDSHAKE_FRAME_BYTES)
        self._loop = asyncio.get_running_loop()
        self._received_at_s = self._sent_at_s = self._loop.time()
        self._sent_bytes = self._received_bytes = 0
        self._unfinished_since_s = 0.0
        """The event loop time at which a partly received frame began to arrive; 0 if there is none."""
        self._progress_reported_at_s = 0.0

    @property
    def about(self) -> About:
        """The feature level, version and address that the peer sent; defaults until it is authenticated."""
        return self._handshake.about

    def uses_one_of(self, secrets: Sequence[bytes]) -> bool:
        """Return whether the link was authenticated with one of these secrets.

        That is false also for an incoming connection that has not proved a secret yet.
        """
        return self._handshake.secret in secrets

    @property
    def traffic(self) -> Traffic:
        return Traffic(self._sent_bytes, self._received_bytes)

    @property
    def peer(self) -> str:
        """The peer's id: "" until it is known, and unauthenticated until the handshake is done."""
        return self._handshake.peer

    @property
    def remote(self) -> str:
        """The other side's address, for logs."""
        return str(self._socket.get_extra_info("peername"))

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # asyncio and uvloop both set TCP_NODELAY already; a test checks that.
        self._socket = cast("asyncio.Transport", transport)
        self._deadline = self._loop.call_later(
            self._settings.handshake_s, self.close, "it did not finish the handshake in time"
        )
        self._owner.opened(self)
        if isinstance(self._handshake, Dialling) and not self.closed:
            self._write_handshake(self._handshake.hello)

    def data_received(self, data: bytes) -> None:
        if self.closed:
            return
        self._received_at_s = self._loop.time()
        self._received_bytes += len(data)
        arriving = self._reader.feed(data)
        try:
            if not self.generation:
                self._shake_hands(arriving)
            frames = list(arriving)
        except Refused as error:
            self.close(str(error))
            return
        if frames:
            self._unfinished_since_s = 0.0
            self._owner.received(self, frames)
        elif self.generation:
            self._report_progress(self._received_at_s)

    def connection_lost(self, exc: Exception | None) -> None:
        if not self.ended.is_set():
            # Peers close by aborting, so a connection reset is a normal end.
            is_plain_end = exc is None or isinstance(exc, ConnectionError)
            self.close(self.reason if is_plain_end else f"the connection broke: {exc}")
            self.ended.set()
            self._owner.lost(self)

    def send(self, frames: Sequence[bytes]) -> bool:
        """Send the frames in one write. Returns False if the link is closed, or overflows and closes."""
        if self.closed:
            return False
        self._write(join_frames(frames))
        return not self.closed

    def keep_alive(self, now_s: float, paused_s: float = 0.0) -> None:
        """Close the link if the peer is unresponsive, or send a ping if idle. `now_s` is the loop's time.

        `paused_s` is how long this process was stalled since the last call, which does not count towards the
        peer's timeout.
        """
        self._received_at_s = min(now_s, self._received_at_s + paused_s)
        if now_s - self._received_at_s >= self._settings.idle_timeout_s:
            self.close(f"it sent nothing for {self._settings.idle_timeout_s:g} s")
        elif now_s - self._sent_at_s >= self._settings.ping_after_s:
            self._write(_PING)

    def close(self, reason: str) -> None:
        """Abort the connection, discarding unsent data. The `Owner.lost` callback runs later, on the loop."""
        if not self.closed:
            self.closed = True
            self.reason = reason
            self._deadline.cancel()
            self._socket.abort()
            # uvloop never calls connection_lost when connecting is cancelled after connection_made.
            self._loop.call_soon(self.connection_lost, None)

    def _report_progress(self, now_s: float) -> None:
        """Call `Owner.receiving` while a large frame is still arriving, to show that the peer is alive."""
        if not self._reader.unfinished:
            self._unfinished_since_s = 0.0
            return
        self._unfinished_since_s = self._unfinished_since_s or now_s
        is_due = now_s - self._progress_reported_at_s >= self._settings.progress_interval_s
        if is_due and now_s - self._unfinished_since_s <= self._settings.max_progress_s:
            self._progress_reported_at_s = now_s
            self._owner.receiving(self)

    def _shake_hands(self, arriving: Iterator[bytes]) -> None:
        """Consume the handshake's frames, leaving any later frames of the same read in the iterator."""
        for frame in arriving:
            reply = self._handshake.receive(frame)
            if reply:
                self._write_handshake(reply)
            if self._handshake.generation:
                self._deadline.cancel()
                self._reader.limit_bytes = MAX_FRAME_BYTES
                self.generation = self._handshake.generation
                self.reason = "it closed the connection"
                self._owner.established(self)
                return

    def _write_handshake(self, message: bytes) -> None:
        self._write(join_frames((message,)))

    def _write(self, data: bytes) -> None:
        """Write to the socket, and close the link if the peer has left too much unread."""
        self._sent_at_s = self._loop.time()
        self._sent_bytes += len(data)
        self._socket.write(data)
        if self._socket.get_write_buffer_size() > self._settings.overflow_bytes:
            self.close("it does not read what is sent to it")
