"""Lock acquisition: retries and waits until the lock is held or the timeout expires.

A client that finds the lock held watches its events, or polls if no watch is available. When the lock is
freed, all waiters retry and one wins. There is no queue, so a holder that releases and immediately reacquires
can win repeatedly.

| result of an attempt         | next step                                                             |
|------------------------------|-----------------------------------------------------------------------|
| acquired                     | the client counts the lease from when the attempt was *sent*          |
| acquired, but confirmed late | renew it first; if it has expired, try again                          |
| held by another client       | wait; after the timeout, raise Conflict, which names the holder       |
| a period's mark meets a mark | raise Conflict without waiting: the period's work has begun           |
| held by this claim           | an earlier unconfirmed attempt succeeded: renew the lease and use it  |
| unknown outcome              | the claim is in doubt: read the lock and retry until the timeout      |
| the cluster is unavailable   | retry until the timeout; the first attempt only with `keep_trying`    |

Each claim has a unique id, which is stored in the lock. A claim that ends in doubt, through a lost response
or cancellation, is withdrawn: the lock is released if this claim holds it. If that fails, the lock expires
with its TTL.
"""

from __future__ import annotations

import asyncio
import random
from contextlib import suppress

import msgspec

from raftos.client.kv import Item
from raftos.client.lock.leases import FREED, Leases
from raftos.client.outages import Wait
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
"""The fraction of the TTL that the holder relies on, which allows for clock drift."""
RENEWALS = 3
"""The number of renewals per TTL."""
PAUSE_S = (0.2, 0.6)
"""The range of the random delay between polls of a lock, used when no watch is available."""


class Holder(msgspec.Struct, frozen=True, omit_defaults=True):
    """A lock's holder, as stored in the lock. `claim` distinguishes acquisitions by the same holder."""

    owner: str
    host: str = ""
    pid: int | None = None
    claim: str = ""
    marks_period: bool | None = None
    """Set for a lock without automatic renewal: whether it only records that a period's work has begun."""

    @property
    def is_period_mark(self) -> bool:
        if self.marks_period is None:  # A mark of 0.12.0 outlasts the upgrade, and has only this shape.
            return bool(self.claim) and self.pid is None
        return self.marks_period


class Lease(msgspec.Struct, frozen=True):
    """A held lock's fencing token, and the `now_s` time after which the holder must not rely on it."""

    token: int
    ends_s: float


def now_s() -> float:
    """Return monotonic seconds that include system suspend, during which leases still expire."""
    return uptime_s()


def lease_end_s(sent_s: float, ttl_s: float) -> float:
    """Return the local expiry of a lease requested at `sent_s`; it is never later than the cluster's."""
    return sent_s + LEASE_SHARE * ttl_s


def renewal_due_s(ends_s: float, ttl_s: float) -> float:
    """Return when to renew a lease that ends at `ends_s`: a third of its TTL after it was requested."""
    return ends_s - LEASE_SHARE * ttl_s + ttl_s / RENEWALS


_decode_holder = msgspec.json.Decoder(Holder).decode


def holder_of(item: Item) -> Holder:
    """Decode a lock's holder from the value of its key.

    Other programs may store plain text, which becomes the holder's name. If such a key has no TTL, it may not
    be a lock at all, so the holder is named "unknown".
    """
    try:
        return _decode_holder(item.value)
    except (msgspec.MsgspecError, UnicodeDecodeError):
        return Holder("unknown" if item.expires_ms is None else item.value.decode(errors="replace"))


class Claim:
    """One acquisition of the lock `name` by `holder`, which waits up to `wait_s` seconds (None: forever)."""

    def __init__(
        self,
        leases: Leases,
        name: str,
        holder: Holder,
        *,
        ttl_s: float,
        wait_s: float | None,
        keep_trying: bool = False,
    ) -> None:
        self._leases = leases
        self._name = name
        self._holder = holder
        self._ttl_s = ttl_s
        self._deadline_s = float("inf") if wait_s is None else now_s() + wait_s
        self._is_waiting = keep_trying
        self._was_late = False
        self._taking: asyncio.Future[int] | None = None
        self.in_doubt = False
        """Whether an attempt may have acquired the lock without a confirmation."""

    async def win(self) -> Lease:
        """Acquire the lock as soon as it is free, and return the lease.

        Raises Conflict if it is still held at the timeout, and Unavailable if the cluster is unavailable on
        the first attempt (without `keep_trying`) or at the timeout. The lock is then not acquired, unless the
        error is OutcomeUnknown.
        """
        wait = Wait()
        while True:
            try:
                lease = await self._attempt() or await self._wait_for_holder()
                if lease is not None and now_s() >= renewal_due_s(lease.ends_s, self._ttl_s):
                    lease = await self._renew_late_grant(lease.token)
            except Unavailable as error:
                if self._is_past_deadline() or not (self._is_waiting or self.in_doubt):
                    raise self._final_error(error) from error
                wait.report(error)
                await _pause()
            else:
                if lease is not None:
                    return lease

    async def withdraw(self) -> None:
        """Release the lock if an unconfirmed attempt acquired it. Errors are ignored."""
        if self._taking is not None:
            await asyncio.wait([self._taking])
        with suppress(RaftosError):  # Best effort: the lock expires with its TTL anyway.
            item = await self._read_lock()
            if item is not None and self._is_ours(item):
                await self._leases.release(self._name, item.revision)

    async def _attempt(self) -> Lease | None:
        """Try once to acquire the lock; return None if it is already held."""
        sent_s = now_s()
        was_in_doubt = self.in_doubt
        self.in_doubt = True
        holder = msgspec.json.encode(self._holder)
        # Run the request as its own task, so that after a cancellation `withdraw` can wait for its result and
        # release the lock.
        self._taking = asyncio.ensure_future(self._leases.take(self._name, holder, ttl_s=self._ttl_s))
        try:
            token = await asyncio.shield(self._taking)
        except OutcomeUnknown:
            raise
        except RaftosError as error:
            self.in_doubt = was_in_doubt
            if error.code != Conflict.code:
                raise
            self._is_waiting = True
            return None
        self.in_doubt = False
        return Lease(token, lease_end_s(sent_s, self._ttl_s))

    async def _wait_for_holder(self) -> Lease | None:
        """Wait until the lock is released and return None.

        Return the lease instead if an earlier, unconfirmed attempt turns out to have acquired the lock.
        """
        item = await self._read_lock()
        if item is None:
            return None
        if self.in_doubt and self._is_ours(item):
            return await self._adopt(item.revision)
        if self._is_past_deadline() or self._is_period_taken(item):
            owner = holder_of(item).owner
            raise Conflict(
                f"lock {self._name!r} is held by {owner!r} with token {item.revision}; "
                "wait for it longer, or try again later"
            )
        with suppress(TimeoutError):
            async with asyncio.timeout(self._remaining_s()):
                while not await self._wait_for_change():
                    await _pause()
        return None

    async def _renew_late_grant(self, token: int) -> Lease | None:
        """Return a lease with time left to work, or None to try again. Raises Unavailable if that recurs."""
        self.in_doubt = True
        lease = await self._adopt(token)
        if lease is not None and lease.ends_s - now_s() > self._ttl_s / RENEWALS:
            return lease
        was_late = self._was_late
        self._was_late = True
        self.in_doubt = True
        if was_late:
            raise OutcomeUnknown("the cluster responds too slowly for this TTL")
        return None

    async def _adopt(self, token: int) -> Lease | None:
        """Renew and return the lease that an unconfirmed attempt acquired; None if it is gone."""
        sent_s = now_s()
        try:
            await self._leases.renew(self._name, token, ttl_s=self._ttl_s)
        except (NotFound, Conflict):
            return None
        self.in_doubt = False
        return Lease(token, lease_end_s(sent_s, self._ttl_s))

    async def _wait_for_change(self) -> bool:
        """Watch until another attempt may succeed and return True. If watching fails, poll once instead."""
        with suppress(Unavailable, LimitReached, Compacted):
            async with self._leases.follow(self._name) as changes:
                # Read the lock once, in case it changed before the watch began; the watch reports later
                # changes.
                if self._ends_wait(await self._read_lock()):
                    return True
                async for change in changes:
                    if change.type == FREED or self.in_doubt:
                        return True
        return self._ends_wait(await self._read_lock())

    def _ends_wait(self, item: Item | None) -> bool:
        return item is None or (self.in_doubt and self._is_ours(item)) or self._is_period_taken(item)

    def _is_period_taken(self, item: Item) -> bool:
        return self._holder.is_period_mark and holder_of(item).is_period_mark

    async def _read_lock(self) -> Item | None:
        return await self._leases.find(self._name)

    def _is_ours(self, item: Item) -> bool:
        return holder_of(item) == self._holder

    def _remaining_s(self) -> float | None:
        left_s = self._deadline_s - now_s()
        return None if left_s == float("inf") else left_s

    def _is_past_deadline(self) -> bool:
        return now_s() >= self._deadline_s

    def _final_error(self, error: Unavailable) -> Unavailable:
        """Return `error`, or OutcomeUnknown if an attempt may have acquired the lock."""
        if not self.in_doubt:
            return error
        return OutcomeUnknown(
            f"acquiring lock {self._name!r} was not confirmed; if it was acquired, it is released as soon "
            f"as possible and expires within {self._ttl_s:g} s"
        )


async def _pause() -> None:
    """Sleep for a random time before the next poll."""
    await asyncio.sleep(random.uniform(*PAUSE_S))  # noqa: S311 - spreading load, not secrets
