"""Holds orders back until their volumes, certificates and images are ready."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection

from raftos.agent.supervisor.run import Order
from raftos.agent.supervisor_client import End, Ended, SupervisorClient


class CannotPrepare(Exception):
    """`is_broken` means that the node is at fault, so the attempt does not count."""

    def __init__(self, message: str, *, is_broken: bool = False) -> None:
        super().__init__(message)
        self.is_broken = is_broken


class Preparations:
    """`on_end` is called for orders that never reach the supervisor."""

    def __init__(self, supervisor: SupervisorClient, on_end: Callable[[Ended], None]) -> None:
        self._supervisor = supervisor
        self._on_end = on_end
        self._held: dict[str, Order] = {}
        self._tasks: dict[str, asyncio.Task[None]] = {}

    @property
    def orders(self) -> Collection[Order]:
        return self._held.values()

    def start(self, order: Order, prepare: Callable[[Order], Awaitable[Order]]) -> None:
        """Pass the order that `prepare` returns to the supervisor. `prepare` raises CannotPrepare."""
        self._held[order.run] = order
        self._tasks[order.run] = asyncio.create_task(self._run(order, prepare), name="prepare")

    async def _run(self, order: Order, prepare: Callable[[Order], Awaitable[Order]]) -> None:
        """Prepare an order and send it to the supervisor, or report why it cannot start."""
        try:
            prepared = await prepare(order)
        except CannotPrepare as error:
            self.abandon(order.run, str(error), is_broken=error.is_broken)
        except Exception as error:  # noqa: BLE001 - otherwise the attempt would wait forever
            self.abandon(order.run, f"it could not be prepared: {error!r}")
        else:
            del self._tasks[order.run]
            self._supervisor.start(prepared._replace(until_s=self._held.pop(order.run).until_s))

    def extend_leases(self, leases: dict[str, float]) -> None:
        for run in leases.keys() & self._held.keys():
            self._held[run] = self._held[run]._replace(until_s=leases[run])

    def abandon(self, run: str, reason: str, *, is_broken: bool = False) -> None:
        """End an order if it is still held back."""
        if (order := self._held.pop(run, None)) is not None:
            self._tasks.pop(run).cancel()
            ended = Ended(run, End("not_started", None, reason, is_broken), order.note)
            asyncio.get_running_loop().call_soon(self._on_end, ended)

    def close(self) -> None:
        for run in list(self._held):
            self.abandon(run, "its agent stopped")
