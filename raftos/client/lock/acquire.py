"""Lock acquisition: retries and waits until the lock is held or the timeout expires.

Whoever comes too late waits for the lock to be free, told by its events, or by looking at it now and then
where no member tells them. Then everybody who waits tries again, and one is first: there is no queue. A
holder that gives the lock back and takes it again at once may well be first many times.

| attempt answered with        | then                                                                  |
|------------------------------|-----------------------------------------------------------------------|
| the lock was taken           | the lease began, for this side when the attempt was *sent*            |
| somebody holds it            | wait, and at the end of patience Conflict, which names the holder     |
| this very claim holds it     | an earlier attempt in doubt has won after all: renew it, it is ours |
| the outcome is unknown       | in doubt: as long as there is patience, look and try again            |
| the cluster is unavailable   | the error, for a first attempt; else patience decides                 |

Every claim has an id of its own, which the lock shows. A claim that ends in doubt, because the answer was
lost or because its caller did not wait for it, is withdrawn: the lock is released if this claim holds it.
What cannot be withdrawn is gone when its time-to-live is over.
"""

from __future__ import annotations

import asyncio
import random
from contextlib import suppress

import msgspec

from raftos.client.kv import Item
from raftos.client.lock.leases import FREED, Leases
from raftos.common.portable import uptime_s
from raftos.errors import (
    Compacted,
    Conflict,
    LimitReached,
    NotFound,
    OutcomeUnknown,
    RaftosError,
    Unavailable,
)

LEASE_SHARE = 0.99
"""How much of a time-to-live its holder relies on: clocks do not run equally fast."""
PAUSE_S = (0.2, 0.6)
"""Between two looks at a lock whose events nobody tells; at random, so that not all look at once."""


class Holder(msgspec.Struct, frozen=True, omit_defaults=True):
    """Who holds a lock, as the lock shows it; `claim` tells apart two claims of the same holder."""

    owner: str
    host: str = ""
    pid: int | None = None
    claim: str = ""


class Lease(msgspec.Struct, frozen=True):
    """A lock as its holder has it: the fencing token, and when to stop relying on it, by `now_s`."""

    token: int
    ends_s: float


def now_s() -> float:
    """Monotonic, and going on while the machine sleeps, as the rest of the cluster does."""
    return uptime_s()


def lease_end_s(sent_s: float, ttl_s: float) -> float:
    """When a lease ends for its holder, that was asked for at `sent_s`: never later than for the cluster."""
    return sent_s + LEASE_SHARE * ttl_s


_decode_holder = msgspec.json.Decoder(Holder).decode


def holder_of(item: Item) -> Holder:
    """The holder of a lock. Other programs may give plain text; a key that never expires names none."""
    try:
        return _decode_holder(item.value)
    except (msgspec.MsgspecError, UnicodeDecodeError):
        return Holder("unknown" if item.expires_ms is None else item.value.decode(errors="replace"))


class Claim:
    """One attempt of `holder` to get the lock `name`, with a patience of `wait_s` seconds; None: endless."""

    def __init__(
        self, leases: Leases, name: str, holder: Holder, *, ttl_s: float, wait_s: float | None
    ) -> None:
        self._leases = leases
        self._name = name
        self._holder = holder
        self._ttl_s = ttl_s
        self._patience_ends_s = float("inf") if wait_s is None else now_s() + wait_s
        self._in_line = False
        self._taking: asyncio.Future[int] | None = None
        self.in_doubt = False
        """Whether the lock may be taken by this claim without anybody knowing."""

    async def win(self) -> Lease:
        """The lock, as soon as it is free.

        Raises Conflict when somebody else holds it at the end of patience, and Unavailable when the cluster
        cannot be asked in the first place, or then. Of both nothing is left, except as OutcomeUnknown says.
        """
        while True:
            try:
                lease = await self._attempt() or await self._stand_in_line()
            except Unavailable as trouble:
                if self._is_late() or not (self._in_line or self.in_doubt):
                    raise self._verdict(trouble) from trouble
                await _pause()
            else:
                if lease is not None:
                    return lease

    async def withdraw(self) -> None:
        """Give back what an attempt in doubt may have taken, as far as the cluster can be reached."""
        if self._taking is not None:
            await asyncio.wait([self._taking])
        with suppress(RaftosError):  # Nobody is left to tell; the time-to-live does the rest.
            item = await self._look()
            if item is not None and self._is_ours(item):
                await self._leases.release(self._name, item.revision)

    async def _attempt(self) -> Lease | None:
        """Try once; None if somebody else has the lock."""
        sent_s, was_in_doubt, self.in_doubt = now_s(), self.in_doubt, True
        holder = msgspec.json.encode(self._holder)
        # Shielded: when the caller does not wait for the answer, the withdrawal does.
        self._taking = asyncio.ensure_future(self._leases.take(self._name, holder, ttl_s=self._ttl_s))
        try:
            token = await asyncio.shield(self._taking)
        except OutcomeUnknown:
            raise
        except RaftosError as refusal:
            self.in_doubt = was_in_doubt
            if refusal.code != Conflict.code:
                raise
            self._in_line = True
            return None
        self.in_doubt = False
        return Lease(token, lease_end_s(sent_s, self._ttl_s))

    async def _stand_in_line(self) -> Lease | None:
        """Wait for the holder; the lock, if that turns out to be this claim."""
        item = await self._look()
        if item is None:
            return None
        if self.in_doubt and self._is_ours(item):
            return await self._adopt(item)
        if self._is_late():
            owner = holder_of(item).owner
            raise Conflict(
                f"lock {self._name!r} is held by {owner!r} with token {item.revision}; "
                "wait for it longer, or try again later"
            )
        with suppress(TimeoutError):
            async with asyncio.timeout(self._patience_s()):
                while not await self._is_told():
                    await _pause()
        return None

    async def _adopt(self, item: Item) -> Lease | None:
        """Take over what an attempt in doubt has won, with a lease that begins now."""
        sent_s = now_s()
        try:
            await self._leases.renew(self._name, item.revision, ttl_s=self._ttl_s)
        except (NotFound, Conflict):
            return None
        self.in_doubt = False
        return Lease(item.revision, lease_end_s(sent_s, self._ttl_s))

    async def _is_told(self) -> bool:
        """Whether another attempt is worth it, as soon as that is known; False where nobody tells."""
        with suppress(Unavailable, LimitReached, Compacted):
            async with self._leases.follow(self._name) as changes:
                # What happens from now on is told, so one look suffices.
                if self._is_promising(await self._look()):
                    return True
                async for change in changes:
                    if change.type == FREED or self.in_doubt:
                        return True
        return self._is_promising(await self._look())

    def _is_promising(self, item: Item | None) -> bool:
        return item is None or (self.in_doubt and self._is_ours(item))

    async def _look(self) -> Item | None:
        return await self._leases.find(self._name)

    def _is_ours(self, item: Item) -> bool:
        return holder_of(item) == self._holder

    def _patience_s(self) -> float | None:
        left_s = self._patience_ends_s - now_s()
        return None if left_s == float("inf") else left_s

    def _is_late(self) -> bool:
        return now_s() >= self._patience_ends_s

    def _verdict(self, trouble: Unavailable) -> Unavailable:
        if not self.in_doubt:
            return trouble
        return OutcomeUnknown(
            f"acquiring lock {self._name!r} was not confirmed; if it was acquired, it is released as soon "
            f"as possible and expires within {self._ttl_s:g} s"
        )


async def _pause() -> None:
    await asyncio.sleep(random.uniform(*PAUSE_S))  # noqa: S311 - spreading load, not secrets
