"""The notice shown while a command waits for an unavailable cluster.

The SDK retries until its timeout, because a restarting cluster looks the same as a stopped one. To avoid
ten silent seconds, the CLI probes the cluster after one second. If every member refuses connections, the
command fails immediately unless --timeout was given. Otherwise it prints what it is waiting for.

The probe runs in a signal handler on the main thread, while the client keeps retrying on its own thread.
It never interrupts an import, since it imports modules itself: it could find one half initialized, and the
import lock of Python 3.11 fails with a KeyError if a signal handler reenters it.
"""

from __future__ import annotations

import inspect
import signal
import socket
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from types import FrameType
from typing import Protocol
from urllib.parse import urlsplit

from raftos.errors import RaftosError, Unreachable
from raftos_cli.common.output import Output


class Invocation(Protocol):
    """The part of a CLI invocation that the "waiting for the cluster" notice needs."""

    is_served: bool

    @property
    def endpoints(self) -> tuple[str, ...]: ...

    @property
    def context(self) -> str | None: ...

    @property
    def chosen_timeout_s(self) -> float | None: ...

    @property
    def output(self) -> Output: ...


PROBE_AFTER_S = 1.0
PROBE_TIMEOUT_S = 0.5
POSTPONE_S = 0.05
STALLED_S = 3.0
"""How long a transfer must stand still before the notice. A full link acknowledges bytes only in bursts."""
SHORTEST_S = 0.001
"""The minimum timer delay in seconds; a delay of 0 would cancel the timer."""
NO_RESPONSE = "The cluster has not responded"


@contextmanager
def waiting(run: Invocation, limit_s: float) -> Iterator[None]:
    """Probe the cluster if the block runs longer than PROBE_AFTER_S. May raise Unreachable in the block."""
    if sys.platform == "win32":  # Windows has no SIGALRM.
        yield
        return
    if limit_s <= PROBE_AFTER_S or threading.current_thread() is not threading.main_thread():
        yield
        return
    began_s = time.monotonic()
    outer_frames = _import_frames(inspect.currentframe())
    transfers: dict[int, bytes] = {}

    def on_alarm(_number: int, frame: FrameType | None) -> None:
        nonlocal transfers
        if _import_frames(frame) > outer_frames:
            signal.setitimer(signal.ITIMER_REAL, POSTPONE_S)
        elif not transfers:
            transfers = _probe(run, limit_s - PROBE_AFTER_S)
            if transfers and limit_s > PROBE_AFTER_S + STALLED_S:
                signal.setitimer(signal.ITIMER_REAL, STALLED_S)
        elif _are_stalled(transfers):
            _say(run, NO_RESPONSE, limit_s - PROBE_AFTER_S - STALLED_S)

    handler = signal.signal(signal.SIGALRM, on_alarm)
    others_s, interval_s = signal.setitimer(signal.ITIMER_REAL, PROBE_AFTER_S)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, handler)
        if others_s:  # Restore the previous timer with its remaining time.
            left_s = max(others_s - (time.monotonic() - began_s), SHORTEST_S)
            signal.setitimer(signal.ITIMER_REAL, left_s, interval_s)


def _import_frames(frame: FrameType | None) -> int:
    """Count the frames of Python's import system on the stack that ends at `frame`."""
    count = 0
    while frame is not None:
        count += frame.f_code.co_filename == "<frozen importlib._bootstrap>"
        frame = frame.f_back
    return count


def _probe(run: Invocation, left_s: float) -> dict[int, bytes]:
    """Print why the command is waiting, or raise Unreachable if no member is listening.

    If the command's own transfers may have delayed the probe, return their byte counters instead.
    """
    if run.is_served:
        return {}
    from raftos.client import Client, contexts
    from raftos.client.http.bulk import traffic_by_connection
    from raftos.client.outages import current_wait

    wait = current_wait()
    if wait is not None and wait.has_begun:  # It outlasts an outage, and reports that itself.
        return {}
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
            with Client(run.endpoints, context=run.context, timeout_s=PROBE_TIMEOUT_S) as client:
                if client.status().leader is not None:
                    return {}  # The cluster is healthy; the request is just slow.
            why = "The cluster has no leader"
        except RaftosError:
            transfers = traffic_by_connection()
            if transfers:
                return transfers
            why = NO_RESPONSE
    _say(run, why, left_s)
    return {}


def _are_stalled(before: dict[int, bytes]) -> bool:
    """Whether none of these connections has moved a byte since its counters were read."""
    from raftos.client.http.bulk import traffic_by_connection

    after = traffic_by_connection()
    return all(after.get(key, counters) == counters for key, counters in before.items())


def _say(run: Invocation, why: str, left_s: float) -> None:
    run.output.say(f"{why} yet; retrying for {left_s:.0f} s more. Ctrl-C cancels.")


def _refuses(endpoint: str) -> bool:
    """Return whether the endpoint refuses connections, which proves that no member listens there."""
    parts = urlsplit(endpoint)
    try:
        socket.create_connection((parts.hostname or "", parts.port or 0), PROBE_TIMEOUT_S).close()
    except ConnectionRefusedError:
        return True
    except OSError:
        return False
    return False
