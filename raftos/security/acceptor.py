"""Accepts connections, and limits their cost until the TLS handshake completes.

    accepted -> (without TLS) .......................................................... -> served
             `-> waiting for data -> TLS handshake ..................................... -> served
                                  `-> not TLS: send an error message, and close

An unauthenticated client that sends nothing holds only a socket, for at most `timeout_s`. When too many
connections are waiting or in their handshake, the oldest is dropped, since legitimate clients finish quickly.
The owner is notified of each rejected connection, with the reason.
"""

from __future__ import annotations

import asyncio
import errno
import socket
import ssl
from collections.abc import Callable
from contextlib import suppress

from raftos.config import remote_host
from raftos.security import tls

MAX_WAITING = 1_024
MAX_HANDSHAKES = 256
"""Maximum concurrent TLS handshakes; each costs about a millisecond on the event loop."""
HANDSHAKES_PER_ITERATION = 4
BACKLOG = 1_024
PAUSE_S = 0.1
"""How long accepting pauses when the system is out of file descriptors or memory."""
_PIECE_BYTES = 64 * 1024
_RESOURCE_ERRORS = {errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM}
_TLS_HANDSHAKE = b"\x16"
"""The first byte that every TLS client sends (RFC 8446, 5.1). No HTTP method starts with it."""
_HEADER_BYTES = 5
"""The header of a TLS record, which ends with the record's length in two bytes."""
_HELLO_BYTES = 1024
"""The part of a client's first record by which a context is chosen."""

Contexts = ssl.SSLContext | Callable[[bytes], ssl.SSLContext]
"""A context, or a function that chooses one for each connection, given the start of its ClientHello."""


def bind(host: str, port: int) -> socket.socket:
    """Listen on the host's first address. Raises OSError.

    An empty host means all IPv4 and IPv6 addresses, or only IPv4 if the system has no IPv6.
    """
    dual_stack = not host and socket.has_dualstack_ipv6()
    host = "::" if dual_stack else host or "0.0.0.0"  # noqa: S104 - the caller asked for every interface
    family, *_, address = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)[0]
    listener = socket.socket(family, socket.SOCK_STREAM)
    try:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if dual_stack:
            listener.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
        listener.bind(address)
        listener.listen(BACKLOG)
    except OSError:
        listener.close()
        raise
    listener.setblocking(False)
    return listener


class Acceptor:
    """Accepts connections on a socket, and gives each a protocol from `make` after its handshake.

    `turned_away(remote, reason)` is called for each rejected connection. On a TLS listener, a client that
    does not use TLS is sent `plain`. Connections are dropped while `has_room(remote)` is false.
    """

    def __init__(
        self,
        listener: socket.socket,
        make: Callable[[], asyncio.BaseProtocol],
        turned_away: Callable[[str, str], None],
        *,
        context: Contexts | None,
        timeout_s: float,
        plain: bytes = b"",
        has_room: Callable[[str], bool] = lambda _remote: True,
    ) -> None:
        self._listener = listener
        self._make = make
        self._on_rejected = turned_away
        self._context = context
        self._timeout_s = timeout_s
        self._plain = plain
        self._has_room = has_room
        self._waiting = _TaskQueue(MAX_WAITING)
        self._handshakes = _TaskQueue(MAX_HANDSHAKES)
        self._turns = asyncio.Semaphore(HANDSHAKES_PER_ITERATION)
        self._plain_tasks: set[asyncio.Task[None]] = set()
        """Tasks that set up non-TLS connections. Never cancel them: uvloop would skip `connection_lost`."""
        self._accepting: asyncio.Task[None]

    def start(self) -> None:
        self._accepting = asyncio.create_task(self._accept(), name="accept")

    def stop_accepting(self) -> None:
        """Leave new connections in the socket's backlog. Handshakes in progress continue."""
        self._accepting.cancel()

    async def close(self) -> None:
        """Stop listening, and drop the connections that have not completed their handshake."""
        self._on_rejected = _ignore_rejection
        tasks = [self._accepting, *self._waiting.tasks]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, *self._plain_tasks, return_exceptions=True)
        self._listener.close()

    async def _accept(self) -> None:
        loop = asyncio.get_running_loop()
        while True:
            try:
                sock, remote = await loop.sock_accept(self._listener)
            except OSError as error:
                if error.errno in _RESOURCE_ERRORS:
                    await asyncio.sleep(PAUSE_S)
                continue  # Any other accept error means that the client has already disconnected.
            if not self._has_room(remote_host(remote)):
                sock.close()
                self._on_rejected(remote_host(remote), "there are too many connections")
                continue
            task = loop.create_task(self._admit(sock, remote_host(remote)))
            if self._context is None:
                self._plain_tasks.add(task)
                task.add_done_callback(self._plain_tasks.discard)
            else:
                self._waiting.enter(task)

    async def _admit(self, sock: socket.socket, remote: str) -> None:
        try:
            async with asyncio.timeout(None if self._context is None else self._timeout_s):
                reason = await self._set_up(sock)
        except asyncio.CancelledError:
            reason = "too many concurrent handshakes"
        except TimeoutError:
            reason = "the handshake timed out"
        except ssl.SSLError as error:
            reason = tls.failure_reason(error)
        except OSError:
            reason = "it closed the connection before the handshake"
        if reason:
            sock.close()
            self._on_rejected(remote, reason)

    async def _set_up(self, sock: socket.socket) -> str:
        """Set up a connection; return "" on success, or the reason for rejecting it.

        Raises OSError, including ssl.SSLError.
        """
        loop = asyncio.get_running_loop()
        sock.setblocking(False)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if self._context is None:
            await loop.connect_accepted_socket(self._make, sock)
        elif await _peek(sock, 1) == _TLS_HANDSHAKE:
            context = self._context(await _peek_hello(sock)) if callable(self._context) else self._context
            async with self._turns:  # Not held during the handshake, which a client can stall.
                await asyncio.sleep(0)
            self._handshakes.enter(_this_task())
            await loop.connect_accepted_socket(self._make, sock, ssl=context)
        else:
            await _send_and_drain(sock, self._plain)
            return "it does not use TLS"
        return ""


class _TaskQueue:
    """A bounded queue of tasks, which cancels the oldest when it overflows."""

    def __init__(self, limit: int) -> None:
        self.tasks: dict[asyncio.Task[None], None] = {}
        self._limit = limit

    def enter(self, task: asyncio.Task[None]) -> None:
        if len(self.tasks) >= self._limit:
            oldest = next(iter(self.tasks))
            del self.tasks[oldest]
            oldest.cancel()
        self.tasks[task] = None
        task.add_done_callback(lambda _: self.tasks.pop(task, None))


def _this_task() -> asyncio.Task[None]:
    task = asyncio.current_task()
    assert task is not None
    return task


def _ignore_rejection(_remote: str, _reason: str) -> None:
    """Ignore a rejected connection; used during shutdown."""


async def _peek_hello(sock: socket.socket) -> bytes:
    header = await _peek(sock, _HEADER_BYTES)
    record_bytes = _HEADER_BYTES + int.from_bytes(header[-2:], "big")
    return await _peek(sock, min(record_bytes, _HELLO_BYTES))


async def _peek(sock: socket.socket, size_bytes: int) -> bytes:
    """Wait for the connection's first bytes or its end, and return them without consuming them."""
    with suppress(BlockingIOError):
        received = sock.recv(size_bytes, socket.MSG_PEEK)
        if len(received) == size_bytes:
            return received
    loop = asyncio.get_running_loop()
    readable = asyncio.Event()
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, size_bytes)
    loop.add_reader(sock, readable.set)
    try:
        await readable.wait()
    finally:
        loop.remove_reader(sock)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, 1)
    return sock.recv(size_bytes, socket.MSG_PEEK)


async def _send_and_drain(sock: socket.socket, response: bytes) -> None:
    """Send `response`, and read until the client closes.

    Closing with unread input would reset the connection, and the client could lose the response.
    """
    loop = asyncio.get_running_loop()
    await loop.sock_sendall(sock, response)
    sock.shutdown(socket.SHUT_WR)
    while await loop.sock_recv(sock, _PIECE_BYTES):
        pass
