"""Free ports of this machine, held until whoever needs them has written them down."""

from __future__ import annotations

import contextlib
import secrets
import socket

from raftos.errors import StartupError

LOOPBACK = "127.0.0.1"
PORTS = range(20_000, 30_000)
"""Below the range from which the system takes the ports of outgoing connections (32768 on Linux): a
dead member's port taken there could even be dialled by a peer from itself, and seem alive."""


def hold_port(held: contextlib.ExitStack, last: int, wanted: int | None, host: str = LOOPBACK) -> int:
    """Bind a free port until `held` closes: the wanted one, the last one, or a fresh one.

    Raises StartupError for a wanted port that is in use.
    """
    if wanted is not None:
        if (listener := _bind(wanted, host)) is None:
            raise StartupError(f"port {wanted} is in use; choose another with --port, or omit it")
    elif last == 0 or (listener := _bind(last, host)) is None:
        listener = _bind_any(host)
    held.enter_context(listener)
    port: int = listener.getsockname()[1]
    return port


def _bind(port: int, host: str) -> socket.socket | None:
    """A socket bound to one port, or None if somebody listens there."""
    bound = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET)
    # Connections of an earlier daemon may still be closing down; they do not hinder a new one.
    bound.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    try:
        bound.bind((host, port))
        bound.listen(1)  # Without this, two who look at the same moment would both find it free.
    except OSError:
        bound.close()
        return None
    return bound


def _bind_any(host: str) -> socket.socket:
    for _ in range(1_000):
        if (bound := _bind(secrets.choice(PORTS), host)) is not None:
            return bound
    raise StartupError(f"found no free port from {PORTS.start} to {PORTS.stop - 1} on {host}")
