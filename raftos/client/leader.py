"""The leader, and handing leadership over."""

from __future__ import annotations

from raftos.client.blocking import Blocking, blocking
from raftos.client.core import Core
from raftos.rpc.cluster import LEADER, TRANSFER, Leader, ShowLeader, Transfer, Transferred


class AsyncLeader:
    """`client.leader`: the member that leads, and handing leadership over."""

    def __init__(self, core: Core) -> None:
        self._core = core

    async def show(self) -> Leader:
        """The present leader. Raises NoQuorum where there is none."""
        return await self._core.ask(LEADER, ShowLeader())

    async def transfer(self, target: str | None = None) -> Transferred:
        """Hand leadership to the member of this name or id, or to the one furthest along.

        Raises NotFound (no such member), InvalidInput (it does not vote), Conflict (it did not catch up in
        time), NoQuorum.
        """
        return await self._core.ask(TRANSFER, Transfer(target))


class BlockingLeader(Blocking):
    """`client.leader`: the member that leads, and handing leadership over."""

    show = blocking(AsyncLeader.show)
    transfer = blocking(AsyncLeader.transfer)
