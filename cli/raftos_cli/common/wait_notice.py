"""The notice shown while a command waits for an unavailable cluster.

The SDK tries for as long as it is told to, as a restart of the whole cluster looks the same as its end. At a
prompt that is ten silent seconds. So after one second a command has a look: if every member's port refuses,
it ends at once, unless --timeout says how long to try; if nobody leads, it says what it waits for.

The look is taken by the main thread in a signal handler, while the client goes on trying on its own thread.
"""

from __future__ import annotations

import signal
import socket
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Protocol
from urllib.parse import urlsplit

from raftos.errors import RaftosError, Unreachable
from raftos_cli.common.output import Output


class Invocation(Protocol):
    """The part of a command's invocation that the notice needs."""

    is_served: bool

    @property
    def endpoints(self) -> tuple[str, ...]: ...

    @property
    def context(self) -> str | None: ...

    @property
    def chosen_timeout_s(self) -> float | None: ...

    @property
    def output(self) -> Output: ...


PATIENCE_S = 1.0
LOOK_S = 0.5
SHORTEST_S = 0.001
"""A timer of 0 s is none."""


@contextmanager
def waiting(run: Invocation, limit_s: float) -> Iterator[None]:
    """Have that look if the block takes so long. Raises Unreachable within it."""
    if sys.platform == "win32":  # It has no timer signal.
        yield
        return
    if limit_s <= PATIENCE_S or threading.current_thread() is not threading.main_thread():
        yield
        return
    began_s = time.monotonic()
    handler = signal.signal(signal.SIGALRM, lambda *_: _look(run, limit_s - PATIENCE_S))
    others_s, interval_s = signal.setitimer(signal.ITIMER_REAL, PATIENCE_S)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, handler)
        if others_s:  # Whoever had set the timer gets what is left of it.
            left_s = max(others_s - (time.monotonic() - began_s), SHORTEST_S)
            signal.setitimer(signal.ITIMER_REAL, left_s, interval_s)


def _look(run: Invocation, left_s: float) -> None:
    if run.is_served:
        return
    from raftos.client import Client, contexts

    endpoints = contexts.resolve(run.endpoints, run.context).endpoints
    if all(map(_refuses, endpoints)):
        if run.chosen_timeout_s is None:
            raise Unreachable(
                f"no member is listening at {' '.join(endpoints)}; is the cluster running? Use --timeout to "
                "wait for it"
            )
        why = "No member is running"
    else:
        try:
            with Client(run.endpoints, context=run.context, timeout_s=LOOK_S) as client:
                if client.status().leader is not None:
                    return  # The work takes a while, and that is all.
            why = "The cluster has no leader"
        except RaftosError:
            why = "The cluster has not responded"
    run.output.say(f"{why} yet; retrying for {left_s:.0f} s more. Ctrl-C cancels.")


def _refuses(endpoint: str) -> bool:
    """Whether nobody listens there, for sure."""
    parts = urlsplit(endpoint)
    try:
        socket.create_connection((parts.hostname or "", parts.port or 0), LOOK_S).close()
    except ConnectionRefusedError:
        return True
    except OSError:
        return False
    return False
