"""Connects to a host name, which may have the addresses of several members.

The name is resolved at each dial. Its addresses are tried `STAGGER_S` apart, and those that have failed go
last. If the name stands for several hosts, each new connection first asks `/livez`, and the first member that
has a quorum wins. If none has, the first that responded does.
"""

from __future__ import annotations

import asyncio
import math
import ssl
import time
from collections.abc import Awaitable, Callable
from functools import partial
from typing import NamedTuple, TypeVar
from weakref import WeakKeyDictionary

import httptools

from raftos.common.lookup import resolve

STAGGER_S = 0.25
"""The delay that RFC 8305 recommends between connection attempts."""
QUORUM_WAIT_S = 0.5
"""How long a member without a quorum is held in reserve while slower addresses are still tried."""
RETRY_QUORUM_WAIT_S = 3.0
"""The same after a request has failed, because the majority may be far away."""
MAX_PROBE_BYTES = 64 * 1024

Made = TypeVar("Made", bound=asyncio.BaseProtocol)


class _History:
    """What the earlier dials of one name and port have shown."""

    def __init__(self) -> None:
        self.failed_s: dict[str, float] = {}
        self.winner = ""
        self.quorum_wait_s = QUORUM_WAIT_S


_histories: WeakKeyDictionary[asyncio.AbstractEventLoop, dict[tuple[str, int], _History]] = (
    WeakKeyDictionary()
)


class _Candidate(NamedTuple):
    transport: asyncio.Transport
    has_quorum: bool


_Attempt = asyncio.Task[_Candidate]


class _Probe(asyncio.Protocol):
    """Reads one response of `/livez`."""

    def __init__(self) -> None:
        self.has_quorum = True
        self.has_responded = False
        self.keeps_alive = True
        self.ended = asyncio.Event()
        self._received_bytes = 0
        self._parser = httptools.HttpResponseParser(self)

    def data_received(self, data: bytes) -> None:
        self._received_bytes += len(data)
        try:
            self._parser.feed_data(data)
        except (httptools.HttpParserError, httptools.HttpParserUpgrade):
            self.ended.set()
        if self._received_bytes > MAX_PROBE_BYTES:
            self.ended.set()

    def connection_lost(self, _error: Exception | None) -> None:
        self.ended.set()

    def on_header(self, name: bytes, value: bytes) -> None:
        if name.lower() == b"raftos-quorum":
            self.has_quorum = value != b"lost"

    def on_message_complete(self) -> None:
        self.has_responded = True
        self.keeps_alive = self._parser.should_keep_alive()
        self.ended.set()


async def create_connection(
    factory: Callable[[], Made], host: str, port: int, context: ssl.SSLContext | None = None
) -> tuple[asyncio.Transport, Made]:
    """Connect to the best address of `host`. The caller sets the deadline. Raises OSError."""
    ips = await resolve(host)
    if len(ips) == 1:
        return await _dial(factory, ips[0], host, port, context)
    history = _histories.setdefault(asyncio.get_running_loop(), {}).setdefault((host, port), _History())
    history.failed_s = {ip: history.failed_s.get(ip, -math.inf) for ip in ips}
    families = {":" in ip for ip in ips}
    is_shared = len(ips) > len(families)  # One IPv4 and one IPv6 address are one host.
    attempt = partial(_try_address, host=host, port=port, context=context, should_probe=is_shared)
    transport = await _race(sorted(ips, key=history.failed_s.__getitem__), attempt, history)
    if transport.is_closing():
        raise ConnectionResetError("it closed the connection")
    protocol = factory()
    transport.set_protocol(protocol)
    protocol.connection_made(transport)
    return transport, protocol


async def open_connection(
    host: str, port: int, context: ssl.SSLContext, limit_bytes: int = 2**16
) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """Like `create_connection`, but return streams."""
    reader = asyncio.StreamReader(limit_bytes)
    factory = partial(asyncio.StreamReaderProtocol, reader)
    transport, protocol = await create_connection(factory, host, port, context)
    return reader, asyncio.StreamWriter(transport, protocol, reader, asyncio.get_running_loop())


def note_failure(host: str, port: int) -> None:
    """Record that a request has failed, so that the next dial tries the name's other addresses first."""
    history = _histories.get(asyncio.get_running_loop(), {}).get((host, port))
    if history:
        history.failed_s[history.winner] = time.monotonic()
        history.quorum_wait_s = RETRY_QUORUM_WAIT_S


async def _dial(
    factory: Callable[[], Made], ip: str, host: str, port: int, context: ssl.SSLContext | None
) -> tuple[asyncio.Transport, Made]:
    loop = asyncio.get_running_loop()
    if context is None:
        return await loop.create_connection(factory, ip, port)
    return await loop.create_connection(factory, ip, port, ssl=context, server_hostname=host)


async def _try_address(
    ip: str, *, host: str, port: int, context: ssl.SSLContext | None, should_probe: bool
) -> _Candidate:
    """Connect to one IP address, and with `should_probe` find out whether its member has a quorum."""
    transport, probe = await _dial(_Probe, ip, host, port, context)
    if not should_probe:
        return _Candidate(transport, has_quorum=True)
    try:
        if not transport.is_closing():
            transport.write(f"GET /livez HTTP/1.1\r\nHost: {host}:{port}\r\n\r\n".encode())
            await probe.ended.wait()
    except asyncio.CancelledError:
        transport.abort()
        raise
    if not probe.has_responded:
        transport.abort()
        raise ConnectionResetError(f"{ip} did not respond to a probe")
    if not probe.keeps_alive:  # A proxy may allow one request for each connection.
        transport.abort()
        transport, _ = await _dial(_Probe, ip, host, port, context)
    return _Candidate(transport, probe.has_quorum)


async def _race(
    ips: list[str], attempt: Callable[[str], Awaitable[_Candidate]], history: _History
) -> asyncio.Transport:
    """Start an attempt for one address after another, until one wins. Close all the others."""
    attempts: dict[_Attempt, str] = {}
    try:
        for ip in ips:
            attempts[asyncio.ensure_future(attempt(ip))] = ip
            await _wait_for_any(attempts, STAGGER_S)
            if min(map(_rank, attempts)) == _WITH_QUORUM:
                break
            history.failed_s[ip] = time.monotonic()
        while min(map(_rank, attempts)) == _PENDING:
            await _wait_for_any(attempts, None)
        await _wait_for_quorum(attempts, history.quorum_wait_s)
        best = min(attempts, key=_rank)
        history.winner = attempts.pop(best)
        return best.result().transport
    finally:
        for loser in attempts:
            loser.cancel()
            loser.add_done_callback(_close)


async def _wait_for_quorum(attempts: dict[_Attempt, str], timeout_s: float) -> None:
    """Wait until an attempt has reached a member with a quorum, or all have ended."""
    deadline = time.monotonic() + timeout_s
    while time.monotonic() < deadline:
        ranks = set(map(_rank, attempts))
        if _WITH_QUORUM in ranks or _PENDING not in ranks:
            return
        await _wait_for_any(attempts, deadline - time.monotonic())


async def _wait_for_any(attempts: dict[_Attempt, str], timeout_s: float | None) -> None:
    pending = [attempt for attempt in attempts if not attempt.done()]
    await asyncio.wait(pending, timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)


# The states of an attempt, best first. An unknown certificate outranks a silent address, because
# the caller may then follow a rotation of the CA.
_WITH_QUORUM, _WITHOUT_QUORUM, _UNVERIFIED, _PENDING, _FAILED = range(5)


def _rank(attempt: _Attempt) -> int:
    """Return the state of a connection attempt; lower is better."""
    if not attempt.done():
        return _PENDING
    error = attempt.exception()
    if error is None:
        return _WITH_QUORUM if attempt.result().has_quorum else _WITHOUT_QUORUM
    return _UNVERIFIED if isinstance(error, ssl.SSLCertVerificationError) else _FAILED


def _close(attempt: _Attempt) -> None:
    """Close the connection of an attempt that was not chosen."""
    if not attempt.cancelled() and attempt.exception() is None:
        attempt.result().transport.abort()
