"""Serves `/livez` during a long start, so that an orchestrator restarts only a member that hangs.

Reading the journal and extracting a snapshot block the event loop, for a time that grows with the data.
"""

from __future__ import annotations

import asyncio
import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import structlog
import uvloop

from raftos.api.http.connection import Request
from raftos.api.http.responses import QUORUM_LOST, Response, error_response, json_response
from raftos.api.server import Server
from raftos.common.progress import StallTimer, WorkMeter
from raftos.errors import NotReady
from raftos.security.acceptor import Contexts
from raftos.security.throttle import AuthThrottle

QUIET_S = 20.0
"""During a shorter start, connections wait for the member itself."""

_log = structlog.get_logger(__name__)


class _StartingSite:
    bodies = None
    repeated = None

    def __init__(self, work: WorkMeter) -> None:
        self.refusals = AuthThrottle()
        self._work = work
        self._timer = StallTimer()

    async def answer(self, request: Request) -> Response:
        """Respond to `/livez` while the start makes progress, and reject everything else."""
        if self._timer.has_expired(self._work.position):
            return error_response(NotReady("this member's start makes no progress; check its disk"))
        if request.path == "/livez":
            response = json_response({"alive": True, "starting": True})
            response.headers += QUORUM_LOST
            return response
        return error_response(NotReady("this member is starting: it is opening its data"))

    def is_cut_off(self) -> bool:
        return True

    def close(self) -> None:
        """Do nothing, because this site has no streams to end."""


@contextmanager
def probes_served(listener: socket.socket, tls: Callable[[], Contexts | None]) -> Iterator[None]:
    """Respond on `listener` from another thread, once the block has taken `QUIET_S`."""
    work = WorkMeter()
    ended = threading.Event()

    async def serve() -> None:
        with listener.dup() as duplicate:
            server = Server(_StartingSite(work), duplicate, tls())
            server.start()
            await asyncio.to_thread(ended.wait)
            await server.close()

    def run() -> None:
        if not ended.wait(QUIET_S):
            _log.info("still opening the data")
            uvloop.run(serve())

    # It is not joined: the member's event loop must not wait for the last connections.
    threading.Thread(target=run, name="slow-start", daemon=True).start()
    try:
        with work.step():
            yield
    finally:
        ended.set()
