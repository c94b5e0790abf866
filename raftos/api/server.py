"""The listening socket of the API and the connections it accepted.

The socket is bound before anything else of a member starts, so that a port in use is noticed before a
byte is written; it serves when the member does. With TLS, whoever speaks plain HTTP is told so, in HTTP.
"""

from __future__ import annotations

import asyncio
import socket
import ssl
import time
from collections import Counter
from typing import Protocol

from raftos.api.http.connection import Connection, Request, Shortcut, render
from raftos.api.http.responses import Response, error_answer
from raftos.config import is_loopback, split_address
from raftos.errors import InvalidInput, LimitReached, StartupError
from raftos.security.acceptor import Acceptor, bind
from raftos.security.throttle import AuthThrottle

GRACE_S = 1.0
DRAIN_S = 0.25
PATIENCE_S = 10.0
"""How long a connection may take to begin."""

LOOK_S = 1.0
MAX_CONNECTIONS = 10_000
MAX_OF_ONE = MAX_CONNECTIONS // 4
"""Connections of one address, if it is not this machine's own: nobody alone keeps all others out."""
MAX_TOLD = 100
"""Connections above its share that an address is told so; others are dropped."""
MAX_HELD_BYTES = 256 * 1024 * 1024
"""Of all bodies together that are not served yet: they are gathered before it is known who sends them."""


class Site(Protocol):
    """Answers the requests: the API of a member, or of one that still looks for its cluster."""

    refusals: AuthThrottle

    @property
    def repeated(self) -> Shortcut | None:
        """A faster way for known requests, if there is one."""

    async def answer(self, request: Request) -> Response:
        """Answer one request, and never raise."""

    def close(self) -> None:
        """End the streams."""


def listen(address: str) -> socket.socket:
    """A listening socket for `host:port`. Raises StartupError with one sentence."""
    try:
        return bind(*split_address(address))
    except OSError as error:
        raise StartupError(
            f"cannot listen on {address} for the API: {error.strerror}; "
            "choose another api_address or free the port"
        ) from error


class Port:
    """Listens from the first `open` until `close`, so connections queue between one server and the next."""

    def __init__(self, address: str) -> None:
        self._address = address
        self._listener: socket.socket | None = None

    def open(self) -> socket.socket:
        """Return a duplicate of the listening socket, for the caller to close. Raises StartupError."""
        self._listener = self._listener or listen(self._address)
        return self._listener.dup()

    def take(self) -> socket.socket:
        """Like `open`, for the last server: the port closes when the caller closes the socket."""
        listener = self.open()
        self.close()
        return listener

    def close(self) -> None:
        if self._listener is not None:
            self._listener.close()
            self._listener = None


class Shares(set[Connection]):
    """The open connections, and how many each address has."""

    def __init__(self, refusals: AuthThrottle) -> None:
        super().__init__()
        self._refusals = refusals
        self._of: Counter[str] = Counter()

    def has_room(self, remote: str) -> bool:
        """Whether a connection from there may begin, if only to hear that it is one too many."""
        excess = self._of[remote] - MAX_OF_ONE
        return len(self) < MAX_CONNECTIONS and (excess < MAX_TOLD or is_loopback(f"[{remote}]:1"))

    def add(self, connection: Connection) -> None:
        super().add(connection)
        self._of[connection.remote] += 1
        if self._of[connection.remote] > MAX_OF_ONE and not is_loopback(f"[{connection.remote}]:1"):
            connection.turn_away(_TOO_MANY)
            self._refusals.note("connection", connection.remote, "it reached its connection limit")

    def discard(self, connection: object) -> None:
        if isinstance(connection, Connection) and connection in self:
            super().discard(connection)
            self._of[connection.remote] -= 1
            if not self._of[connection.remote]:
                del self._of[connection.remote]


class Server:
    """Serves an app on a listening socket, until it is closed; within TLS if there is a context for it."""

    def __init__(self, app: Site, listener: socket.socket, context: ssl.SSLContext | None = None) -> None:
        self._app = app
        self._connections = Shares(app.refusals)
        self._looking: asyncio.Task[None]
        self._arrivals = Acceptor(
            listener,
            lambda: Connection(self._app.answer, self._connections, self._app.repeated),
            lambda remote, reason: app.refusals.note("connection", remote, reason),
            context=context,
            patience_s=PATIENCE_S,
            has_room=self._connections.has_room,
            plain=render(error_answer(_TAKES_TLS), last=True, with_body=True),
        )

    def start(self) -> None:
        self._arrivals.start()
        self._looking = asyncio.create_task(self._look(), name="look")

    async def _look(self) -> None:
        """See that nobody holds a connection open for nothing, and that there are not too many."""
        while True:
            await asyncio.sleep(LOOK_S)
            now_s = time.monotonic()
            for connection in list(self._connections):
                connection.look(now_s)
            self._make_room()

    def _make_room(self) -> None:
        """Where bodies take too much memory, end the connections that hold theirs the longest."""
        held = {each: size for each in self._connections if (size := each.held_bytes)}
        excess_bytes = sum(held.values()) - MAX_HELD_BYTES
        if excess_bytes <= 0:
            return
        for connection in sorted(held, key=lambda each: each.stands_since_s):
            self._app.refusals.note("connection", connection.remote, "it held a large request for too long")
            connection.abort()
            excess_bytes -= held[connection]
            if excess_bytes <= 0:
                break

    async def drain(self) -> None:
        """Stop accepting, and give connections that were just accepted time to send their request."""
        self._arrivals.stop_accepting()
        await asyncio.sleep(DRAIN_S)

    async def close(self) -> None:
        """Accept no more, let requests at hand end within a second, then close every connection."""
        self._looking.cancel()
        await self._arrivals.close()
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
    f"your address has {MAX_OF_ONE} connections to this member, which is the limit; close some, or send "
    "more requests over each"
)
_TAKES_TLS = InvalidInput("this port requires TLS: use https:// instead of http://")
