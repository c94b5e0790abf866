"""Show the leader or transfer leadership."""

from __future__ import annotations

from raftos.client.blocking import Blocking, blocking
from raftos.client.core import Core
from raftos.rpc.cluster import LEADER, TRANSFER, Leader, ShowLeader, Transfer, Transferred


class AsyncLeader:
    """`client.leader`: the current leader and leadership transfer."""

    def __init__(self, core: Core) -> None:
        self._core = core

    async def show(self) -> Leader:
        """Return the current leader. Raises NoQuorum if there is none."""
        return await self._core.ask(LEADER, ShowLeader())

    async def transfer(self, target: str | None = None) -> Transferred:
        """Transfer leadership to a member, by name or id, or to the most up-to-date voter.

        Raises NotFound (no such member), InvalidInput (not a voter), Conflict (it did not catch up in time),
        NoQuorum.
        """
        return await self._core.ask(TRANSFER, Transfer(target))


class BlockingLeader(Blocking):
    """`client.leader`: the current leader and leadership transfer."""

    show = blocking(AsyncLeader.show)
    transfer = blocking(AsyncLeader.transfer)
