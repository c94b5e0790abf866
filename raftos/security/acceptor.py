"""Accepts connections and bounds them until their handshake is done.

    accepted -> (without TLS) .......................................................... -> served
             `-> nothing said yet -> TLS handshake ..................................... -> served
                                  `-> something else than TLS: one sentence, and closed

Strangers cost little here. Whoever says nothing has a socket and no more, and `patience_s` to begin; where
too many wait at once, or too many are in their handshake, the oldest goes: who means it is none of those.
The owner is told of each that was turned away, and why.
"""

from __future__ import annotations

import asyncio
import errno
import socket
import ssl
from collections.abc import Callable

from raftos.config import remote_host
from raftos.security import tls

MAX_WAITING = 1_024
MAX_HANDSHAKES = 256
"""Of those that wait: each costs a millisecond of the event loop."""
BACKLOG = 1_024
PAUSE_S = 0.1
"""How long nobody is accepted while the system has no descriptors left."""
_PIECE_BYTES = 64 * 1024
_NO_ROOM = {errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM}
_TLS_HANDSHAKE = b"\x16"
"""The first byte of whatever TLS client (RFC 8446, 5.1); no method of HTTP begins so."""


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
    """Gives each connection of a listening socket a protocol made by `make`, once it may begin.

    `turned_away(remote, reason)` is told of the others. Who does not speak TLS although it takes TLS here is
    sent `plain`. While there is no room for an address, whoever comes from there is dropped.
    """

    def __init__(
        self,
        listener: socket.socket,
        make: Callable[[], asyncio.BaseProtocol],
        turned_away: Callable[[str, str], None],
        *,
        context: ssl.SSLContext | None,
        patience_s: float,
        plain: bytes = b"",
        has_room: Callable[[str], bool] = lambda _remote: True,
    ) -> None:
        self._listener = listener
        self._make = make
        self._turned_away = turned_away
        self._context = context
        self._patience_s = patience_s
        self._plain = plain
        self._has_room = has_room
        self._waiting = _Line(MAX_WAITING)
        self._shaking_hands = _Line(MAX_HANDSHAKES)
        self._plain_tasks: set[asyncio.Task[None]] = set()
        """Without TLS they wait for nobody. If cancelled, uvloop would close without `connection_lost`."""
        self._accepting: asyncio.Task[None]

    def start(self) -> None:
        self._accepting = asyncio.create_task(self._accept(), name="accept")

    def stop_accepting(self) -> None:
        """Leave new connections in the socket's backlog. Handshakes in progress continue."""
        self._accepting.cancel()

    async def close(self) -> None:
        """Stop listening, and drop whoever has no protocol yet."""
        self._turned_away = _nobody
        tasks = [self._accepting, *self._waiting.tasks]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, *self._plain_tasks, return_exceptions=True)
        self._listener.close()

    async def _accept(self) -> None:
        loop = asyncio.get_running_loop()
        while True:
            try:
                arrived, remote = await loop.sock_accept(self._listener)
            except OSError as error:
                if error.errno in _NO_ROOM:
                    await asyncio.sleep(PAUSE_S)
                continue  # Or it has gone already.
            if not self._has_room(remote_host(remote)):
                arrived.close()
                self._turned_away(remote_host(remote), "there are too many connections")
                continue
            task = loop.create_task(self._receive(arrived, remote_host(remote)))
            if self._context is None:
                self._plain_tasks.add(task)
                task.add_done_callback(self._plain_tasks.discard)
            else:
                self._waiting.enter(task)

    async def _receive(self, arrived: socket.socket, remote: str) -> None:
        try:
            async with asyncio.timeout(None if self._context is None else self._patience_s):
                reason = await self._begin(arrived)
        except asyncio.CancelledError:
            reason = "too many concurrent handshakes"
        except TimeoutError:
            reason = "the handshake timed out"
        except ssl.SSLError as error:
            reason = tls.why(error)
        except OSError:
            reason = "it closed the connection before the handshake"
        if reason:
            arrived.close()
            self._turned_away(remote, reason)

    async def _begin(self, arrived: socket.socket) -> str:
        """Why it may not; "" once it has a protocol. Raises OSError, of which those of TLS are some."""
        loop = asyncio.get_running_loop()
        arrived.setblocking(False)
        arrived.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if self._context is None:
            await loop.connect_accepted_socket(self._make, arrived)
        elif await _first_byte(arrived) == _TLS_HANDSHAKE:
            self._shaking_hands.enter(_this_task())
            await loop.connect_accepted_socket(self._make, arrived, ssl=self._context)
        else:
            await _explain(arrived, self._plain)
            return "it does not use TLS"
        return ""


class _Line:
    """Tasks in the order they came; one too many, and the oldest is cancelled."""

    def __init__(self, most: int) -> None:
        self.tasks: dict[asyncio.Task[None], None] = {}
        self._most = most

    def enter(self, task: asyncio.Task[None]) -> None:
        if len(self.tasks) >= self._most:
            oldest = next(iter(self.tasks))
            del self.tasks[oldest]
            oldest.cancel()
        self.tasks[task] = None
        task.add_done_callback(lambda _: self.tasks.pop(task, None))


def _this_task() -> asyncio.Task[None]:
    task = asyncio.current_task()
    assert task is not None
    return task


def _nobody(_remote: str, _reason: str) -> None:
    """Hears of those that are turned away because this member stops."""


async def _first_byte(arrived: socket.socket) -> bytes:
    """It stays where it is, for whoever reads the connection then."""
    loop, readable = asyncio.get_running_loop(), asyncio.Event()
    loop.add_reader(arrived, readable.set)
    try:
        await readable.wait()
    finally:
        loop.remove_reader(arrived)
    return arrived.recv(1, socket.MSG_PEEK)


async def _explain(arrived: socket.socket, answer: bytes) -> None:
    """Send an answer, and wait for the other side to close: unread bytes would take the answer with them."""
    loop = asyncio.get_running_loop()
    await loop.sock_sendall(arrived, answer)
    arrived.shutdown(socket.SHUT_WR)
    while await loop.sock_recv(arrived, _PIECE_BYTES):
        pass
