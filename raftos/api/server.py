"""The API's listening socket and its connections.

The socket is bound before the rest of the member starts, so a port in use is detected before anything is
written to disk. Serving starts when the member does. On a TLS listener, a plain HTTP request gets a plain
HTTP error.
"""

from __future__ import annotations

import asyncio
import socket
import time
from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Protocol

from raftos.api.http.connection import Connection, Request, Shortcut, render
from raftos.api.http.responses import Response, error_response
from raftos.common.background import Jobs
from raftos.common.fair_queue import FairQueue
from raftos.config import is_loopback, split_address
from raftos.errors import InvalidInput, LimitReached, StartupError
from raftos.security.acceptor import Acceptor, Contexts, bind
from raftos.security.throttle import AuthThrottle

GRACE_S = 1.0
DRAIN_S = 0.25
HANDSHAKE_TIMEOUT_S = 10.0
"""Time allowed for setting up a new connection, including the TLS handshake."""

CHECK_INTERVAL_S = 1.0
MAX_CONNECTIONS = 10_000
MAX_CONNECTIONS_PER_ADDRESS = MAX_CONNECTIONS // 4
"""Maximum connections per remote address, except loopback, so that one client cannot lock out the rest."""
MAX_EXCESS_CONNECTIONS = 100
"""Connections beyond the per-address limit that still get an error response; further ones are dropped."""
MAX_HELD_BYTES = 256 * 1024 * 1024
"""Limit on all buffered request bodies, including the small and slow ones that reserve no memory."""


class Site(Protocol):
    """An application that a `Server` serves, such as a member's API or the bootstrap API."""

    refusals: AuthThrottle

    @property
    def bodies(self) -> FairQueue | None:
        """The memory budget for request bodies. With one, `answer` must report `Request.rejection`."""

    @property
    def repeated(self) -> Shortcut | None:
        """The fast path for requests with repeated headers, if the application has one."""

    async def answer(self, request: Request) -> Response:
        """Serve one request. Never raises."""

    def is_cut_off(self) -> bool:
        """Whether clients that get an error for unavailability should dial again, to reach another member."""

    def close(self) -> None:
        """End all streamed responses."""


def listen(address: str) -> socket.socket:
    """Return a socket listening on `host:port`. Raises StartupError."""
    try:
        return bind(*split_address(address))
    except OSError as error:
        raise StartupError(
            f"cannot listen on {address} for the API: {error.strerror}; "
            "choose another api_address or free the port"
        ) from error


class Port:
    """Keeps the API port listening from the first `open` until `close`.

    New connections therefore wait in the backlog while the bootstrap server hands over to the main server.
    """

    def __init__(self, address: str) -> None:
        self._address = address
        self._listener: socket.socket | None = None

    def open(self) -> socket.socket:
        """Return a duplicate of the listening socket, for the caller to close. Raises StartupError."""
        self._listener = self._listener or listen(self._address)
        return self._listener.dup()

    def take(self) -> socket.socket:
        """Hand the listening socket over to the caller; closing it closes the port. Raises StartupError."""
        listener = self.open()
        self.close()
        return listener

    def close(self) -> None:
        if self._listener is not None:
            self._listener.close()
            self._listener = None


class ConnectionSet(set[Connection]):
    """The set of open connections, which enforces the limit per remote address."""

    def __init__(self, refusals: AuthThrottle) -> None:
        super().__init__()
        self._refusals = refusals
        self._per_address: Counter[str] = Counter()

    def has_room(self, remote: str) -> bool:
        """Whether to accept a connection from `remote`.

        A few connections beyond the per-address limit are accepted, so that they can be sent an error.
        """
        excess = self._per_address[remote] - MAX_CONNECTIONS_PER_ADDRESS
        return len(self) < MAX_CONNECTIONS and (
            excess < MAX_EXCESS_CONNECTIONS or is_loopback(f"[{remote}]:1")
        )

    def add(self, connection: Connection) -> None:
        super().add(connection)
        self._per_address[connection.remote] += 1
        if self._per_address[connection.remote] > MAX_CONNECTIONS_PER_ADDRESS and not is_loopback(
            f"[{connection.remote}]:1"
        ):
            connection.reject_and_close(_TOO_MANY)
            self._refusals.note("connection", connection.remote, "it reached its connection limit")

    def discard(self, connection: object) -> None:
        if isinstance(connection, Connection) and connection in self:
            super().discard(connection)
            self._per_address[connection.remote] -= 1
            if not self._per_address[connection.remote]:
                del self._per_address[connection.remote]


class Server:
    """Serves an application on a listening socket until closed, with TLS if `context` is given.

    `protocol` creates each connection's protocol, given the set of open connections.
    """

    def __init__(
        self,
        app: Site,
        listener: socket.socket,
        context: Contexts | None = None,
        protocol: Callable[[set[Connection]], Connection] | None = None,
    ) -> None:
        protocol = protocol or (lambda connections: Connection(app.answer, connections, app.repeated))
        self._app = app
        self._connections = ConnectionSet(app.refusals)
        self._jobs = Jobs()
        self._acceptor = Acceptor(
            listener,
            partial(self._new_connection, protocol),
            lambda remote, reason: app.refusals.note("connection", remote, reason),
            context=context,
            timeout_s=HANDSHAKE_TIMEOUT_S,
            has_room=self._connections.has_room,
            plain=render(error_response(_TLS_REQUIRED), last=True, with_body=True),
        )

    def _new_connection(self, protocol: Callable[[set[Connection]], Connection]) -> Connection:
        connection = protocol(self._connections)
        connection.bodies = self._app.bodies
        connection.is_cut_off = self._app.is_cut_off
        return connection

    def start(self) -> None:
        self._acceptor.start()
        self._jobs.every(CHECK_INTERVAL_S, "connection timeouts", self._monitor)

    def _monitor(self) -> None:
        """Enforce the connection timeouts and the memory limit for request bodies."""
        now_s = time.monotonic()
        for connection in list(self._connections):
            connection.check_timeouts(now_s)
        self._enforce_memory_limit()

    def _enforce_memory_limit(self) -> None:
        """If buffered request bodies exceed the memory limit, abort the longest-stalled connections."""
        held = {each: size for each in self._connections if (size := each.held_bytes)}
        excess_bytes = sum(held.values()) - MAX_HELD_BYTES
        if excess_bytes <= 0:
            return
        for connection in sorted(held, key=lambda each: each.last_progress_s):
            self._app.refusals.note("connection", connection.remote, "it held a large request for too long")
            connection.abort()
            excess_bytes -= held[connection]
            if excess_bytes <= 0:
                break

    async def drain(self) -> None:
        """Stop accepting, and give connections that were just accepted time to send their request."""
        self._acceptor.stop_accepting()
        await asyncio.sleep(DRAIN_S)

    async def close(self) -> None:
        """Stop accepting, give requests in flight a second to finish, and then close every connection."""
        self._jobs.cancel()
        await self._acceptor.close()
        self._app.close()
        open_connections = list(self._connections)
        if open_connections:
            await asyncio.wait(
                [asyncio.ensure_future(connection.finish()) for connection in open_connections],
                timeout=GRACE_S,
            )
        for connection in list(self._connections):
            connection.abort()


_TOO_MANY = LimitReached(
    f"your address has {MAX_CONNECTIONS_PER_ADDRESS} connections to this member, which is the limit; close "
    "some, or send more requests over each"
)
_TLS_REQUIRED = InvalidInput("this port requires TLS: use https:// instead of http://")
