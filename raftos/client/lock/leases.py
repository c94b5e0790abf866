"""The lock commands and queries: take, renew and release a lock, and read its holder.

Each method is a single request. Waiting, retries and background renewal are in `acquire.py` and
`__init__.py`.
"""

from __future__ import annotations

from collections.abc import AsyncIterator

from raftos.client.core import Core
from raftos.client.events import Event, EventSource, Wanted
from raftos.client.following import AsyncFollowing
from raftos.client.kv import AsyncKv, Item
from raftos.state.command import tag_of
from raftos.state.domains.kv import LOCKED, Lock, Locked, LockFreed, LockTaken, Renew, Unlock, Unlocked

FREED = tag_of(LockFreed)
_CHANGES = (tag_of(LockTaken), FREED)


class Leases:
    """Single requests on the locks of one cluster."""

    def __init__(self, core: Core, kv: AsyncKv) -> None:
        self._core = core
        self._kv = kv

    async def take(self, name: str, holder: bytes, *, ttl_s: float) -> int:
        """Take a lock that is free; returns the token. Raises Conflict, LimitReached."""
        locked = await self._core.command(Lock(name, holder, _milliseconds(ttl_s)), Locked)
        return locked.token

    async def renew(self, name: str, token: int, *, ttl_s: float) -> None:
        """Hold a lock for `ttl_s` seconds from now. Raises NotFound, Conflict."""
        await self._core.command(Renew(name, token, _milliseconds(ttl_s)), Locked, urgent=True)

    async def release(self, name: str, token: int) -> None:
        """Release the lock held with `token`. Raises NotFound, Conflict."""
        await self._core.command(Unlock(name, token), Unlocked)

    async def find(self, name: str) -> Item | None:
        """Return a lock's key, whose revision is the fencing token; None if the lock is free."""
        return await self._kv.get(LOCKED + name, default=None)

    def held(self) -> AsyncIterator[Item]:
        """Iterate over the keys of all held locks, by name."""
        return self._kv.list(LOCKED)

    def follow(self, name: str) -> AsyncFollowing[Event]:
        """Watch a lock for future acquisitions and releases."""
        subscription = Wanted(topics=_CHANGES, subject=name)
        return AsyncFollowing(self._core, EventSource(self._core, subscription, lambda event: event))


def _milliseconds(ttl_s: float) -> int:
    return max(1, round(ttl_s * 1000))
