"""Reserves ports among the agents of one host, such as those of `raftos dev`.

A port looks free until its program binds it. An abstract Unix socket named after it marks it as taken in
the same network namespace, and disappears with the daemon.
"""

from __future__ import annotations

import errno
import secrets
import socket
from collections.abc import Callable, Container, Iterable
from contextlib import ExitStack, suppress

MAX_RESERVED = 256
"""The most ports reserved at a time, as each reservation uses a descriptor. The oldest is released first,
because its task has probably bound the port by then.
"""
TRIES = 100
PORTS = range(10_000, 20_000)
"""The ports given to tasks: below the ephemeral range, and apart from those of local clusters."""


class PortReservations:
    """Reserves ports for tasks among the agents of a host. `pick(names)` gives an unbound port per name."""

    def __init__(self, pick: Callable[[Iterable[str]], dict[str, int]]) -> None:
        self._pick = pick
        self._marks: dict[int, socket.socket] = {}

    def reserve(self, names: Iterable[str]) -> dict[str, int]:
        """Pick and reserve a free port for each name."""
        ports: dict[str, int] = {}
        for name in names:
            for _ in range(TRIES):
                ports |= self._pick([name])
                if self._mark(ports[name]):
                    break
        return ports

    def retain(self, needed: Container[int]) -> None:
        """Release every reserved port that is not in `needed`."""
        for port in [each for each in self._marks if each not in needed]:
            self._marks.pop(port).close()

    def _mark(self, port: int) -> bool:
        """Reserve a port; False if it is taken. If no socket can be opened, it is used unreserved."""
        if len(self._marks) >= MAX_RESERVED:
            self._marks.pop(next(iter(self._marks))).close()
        with ExitStack() as on_failure:
            try:
                mark = on_failure.enter_context(socket.socket(socket.AF_UNIX))
                mark.bind(f"\0raftos-port-{port}")
            except OSError as error:
                return error.errno != errno.EADDRINUSE
            on_failure.pop_all()
        self._marks[port] = mark
        return True


def pick_ports(names: Iterable[str]) -> dict[str, int]:
    """Pick for each name a port that is currently free on all addresses of this host."""
    picked: dict[str, int] = {}
    for name in names:
        while (port := secrets.choice(PORTS)) in picked.values() or not _is_free(port):
            pass
        picked[name] = port
    return picked


def _is_free(port: int) -> bool:
    with socket.socket() as attempt, suppress(OSError):
        attempt.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        attempt.bind(("", port))
        return True
    return False
