"""Finds free local ports, and keeps them bound until the caller has recorded them."""

from __future__ import annotations

import contextlib
import secrets
import socket

from raftos.errors import StartupError

LOOPBACK = "127.0.0.1"
PORTS = range(20_000, 30_000)
"""The range of automatically chosen ports, below the ephemeral range (from 32768 on Linux).

A peer that dials a dead member on an ephemeral port can connect to itself, so the member would seem alive.
"""


def hold_port(held: contextlib.ExitStack, last: int, wanted: int | None, host: str = LOOPBACK) -> int:
    """Bind a port until `held` closes: `wanted` if given, otherwise `last` if free, or a random one.

    Raises StartupError if `wanted` is in use.
    """
    if wanted is not None:
        if (listener := _bind(wanted, host)) is None:
            raise StartupError(
                f"port {wanted} is in use; stop the program that uses it, or choose another with --port"
            )
    elif last == 0 or (listener := _bind(last, host)) is None:
        listener = _bind_any(host)
    held.enter_context(listener)
    port: int = listener.getsockname()[1]
    return port


def _bind(port: int, host: str) -> socket.socket | None:
    """Return a socket listening on `port`, or None if the port is in use."""
    bound = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET)
    # Ignore connections of an earlier daemon that are still in TIME_WAIT.
    bound.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    try:
        bound.bind((host, port))
        bound.listen(1)  # With SO_REUSEADDR, two processes could otherwise both bind the port.
    except OSError:
        bound.close()
        return None
    return bound


def _bind_any(host: str) -> socket.socket:
    for _ in range(1_000):
        if (bound := _bind(secrets.choice(PORTS), host)) is not None:
            return bound
    raise StartupError(f"found no free port from {PORTS.start} to {PORTS.stop - 1} on {host}")
