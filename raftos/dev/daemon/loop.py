"""An event loop that drops its node's traffic across partitions, without a proxy or privileges.

Both ends enforce a partition. The end that accepts also cuts off the other node's tasks and lease renewer,
which run ordinary loops. The end that dials gets no reset from a node that has died behind the partition.
"""

from __future__ import annotations

import asyncio
import os
import select
import socket
import threading
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any
from weakref import WeakKeyDictionary, WeakSet

import uvloop

from raftos.dev.daemon.far_side import FarSide
from raftos.dev.daemon.gate import Gate
from raftos.dev.partitions import control_address

Crosses = Callable[[FarSide], bool]
Factory = Callable[[], asyncio.BaseProtocol]


class PartitionedLoop(uvloop.Loop):
    def __init__(self) -> None:
        super().__init__()
        self._folder = Path.cwd()
        self._gates: WeakKeyDictionary[Gate, Crosses] = WeakKeyDictionary()
        self._cut_gates: set[Gate] = set()
        """Keeps alive the gates that their protocols have closed."""
        self._admitted: WeakSet[socket.socket] = WeakSet()
        """Accepted sockets that need no second lookup, as the partitions have not changed since."""
        self._ignored: dict[socket.socket, Crosses] = {}
        """Accepted sockets of the far side, which stay open and unread."""
        self._changed = asyncio.Event()
        self._control = socket.socket(socket.AF_UNIX)
        if threading.current_thread() is threading.main_thread():  # Other loops are short-lived.
            self._control.bind(control_address(os.getpid(), self._folder.parent))
            self._control.listen()
            self.add_reader(self._control.fileno(), self._on_notified)

    def close(self) -> None:
        super().close()
        for each in (self._control, *self._ignored):
            each.close()

    def _on_notified(self) -> None:
        connection, _ = self._control.accept()
        with connection:
            far_side = FarSide(self._folder)
            self._admitted.clear()
            for gate, crosses in list(self._gates.items()):
                self._set_cut(gate, is_cut=not gate.is_disconnected and crosses(far_side))
            for sock, crosses in list(self._ignored.items()):
                if not crosses(far_side):
                    self._discard(sock)
            self._changed.set()
            self._changed.clear()

    def _set_cut(self, gate: Gate, *, is_cut: bool) -> None:
        if is_cut:
            self._cut_gates.add(gate)
            gate.cut()
        elif gate in self._cut_gates:
            self._cut_gates.remove(gate)
            gate.restore()

    async def create_connection(  # type: ignore[override]
        self, factory: Factory, host: Any = None, port: Any = None, **options: Any
    ) -> tuple[Gate, asyncio.BaseProtocol]:
        def crosses(far_side: FarSide) -> bool:
            return int(port or 0) in far_side.ports

        while crosses(FarSide(self._folder)):  # The caller's own timeout ends this wait.
            await self._changed.wait()
        return await self._gated(
            partial(super().create_connection, host=host, port=port, **options), factory, crosses
        )

    async def sock_accept(self, listener: socket.socket) -> tuple[socket.socket, Any]:
        while True:
            sock, address = await super().sock_accept(listener)
            crosses = _caller_crosses(sock)
            if not crosses(FarSide(self._folder)):
                self._admitted.add(sock)
                return sock, address
            self._ignored[sock] = crosses
            for each in list(filter(_has_hung_up, self._ignored)):
                self._discard(each)

    def _discard(self, sock: socket.socket) -> None:
        del self._ignored[sock]
        sock.close()

    async def connect_accepted_socket(  # type: ignore[override]
        self, factory: Factory, sock: socket.socket, **options: Any
    ) -> tuple[Gate, asyncio.BaseProtocol]:
        connect = partial(super().connect_accepted_socket, sock=sock, **options)
        return await self._gated(connect, factory, _caller_crosses(sock), sock)

    async def _gated(
        self,
        connect: Callable[[Factory], Any],
        factory: Factory,
        crosses: Crosses,
        sock: socket.socket | None = None,
    ) -> tuple[Gate, asyncio.BaseProtocol]:
        """Set up a connection behind a gate. A partition may begin during its handshake."""
        protocols = []

        def on_connected(gate: Gate) -> None:
            self._gates[gate] = crosses
            self._set_cut(gate, is_cut=sock not in self._admitted and crosses(FarSide(self._folder)))

        def make_gate() -> Gate:
            protocols.append(factory())
            return Gate(protocols[-1], on_connected)

        _, gate = await connect(make_gate)
        return gate, protocols[-1]


def _caller_crosses(sock: socket.socket) -> Crosses:
    own = sock.getsockname()
    caller = (own[0], 0)
    with suppress(OSError):  # The caller has already reset the connection.
        caller = sock.getpeername()
    return partial(FarSide.is_caller, caller=caller, own=own)


def _has_hung_up(sock: socket.socket) -> bool:
    poller = select.poll()
    poller.register(sock, select.POLLRDHUP)
    return bool(poller.poll(0))
