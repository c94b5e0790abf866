"""The cluster's side of locks: to take, renew and release one by its token, and to see who holds it.

Each verb is one command or query. Waiting, renewing and what to do in doubt is up to `lock_acquire.py` and
`lock.py`.
"""

from __future__ import annotations

from collections.abc import AsyncIterator

import msgspec

from raftos.client.core import Core
from raftos.client.events import Event, EventSource, Wanted
from raftos.client.following import AsyncFollowing
from raftos.client.kv import AsyncKv, Item
from raftos.state.command import tag_of
from raftos.state.domains.kv import LOCKED, Lock, Locked, LockFreed, LockTaken, Renew, Unlock, Unlocked

FREED = tag_of(LockFreed)
_CHANGES = (tag_of(LockTaken), FREED)
_decode_locked = msgspec.msgpack.Decoder(Locked).decode
_decode_unlocked = msgspec.msgpack.Decoder(Unlocked).decode


class Leases:
    """All locks of one cluster."""

    def __init__(self, core: Core, kv: AsyncKv) -> None:
        self._core = core
        self._kv = kv

    async def take(self, name: str, holder: bytes, *, ttl_s: float) -> int:
        """Take a lock that is free; returns the token. Raises Conflict, LimitReached."""
        locked = await self._core.command(Lock(name, holder, _milliseconds(ttl_s)), _decode_locked)
        return locked.token

    async def renew(self, name: str, token: int, *, ttl_s: float) -> None:
        """Hold a lock for `ttl_s` seconds from now. Raises NotFound, Conflict."""
        await self._core.command(Renew(name, token, _milliseconds(ttl_s)), _decode_locked)

    async def release(self, name: str, token: int) -> None:
        """Give a lock back. Raises NotFound, Conflict."""
        await self._core.command(Unlock(name, token), _decode_unlocked)

    async def find(self, name: str) -> Item | None:
        """The key of a lock, which has the token as its revision; None if nobody holds it."""
        return await self._kv.get(LOCKED + name, default=None)

    def held(self) -> AsyncIterator[Item]:
        """The keys of all locks that are held, by name."""
        return self._kv.list(LOCKED)

    def follow(self, name: str) -> AsyncFollowing[Event]:
        """Follow when a lock is taken and freed, from now on."""
        wanted = Wanted(topics=_CHANGES, subject=name)
        return AsyncFollowing(self._core, EventSource(self._core, wanted, lambda event: event))


def _milliseconds(ttl_s: float) -> int:
    return max(1, round(ttl_s * 1000))
