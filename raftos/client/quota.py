"""Cluster quotas, such as the state size and the number of keys."""

from __future__ import annotations

from collections.abc import Sequence

from msgspec import UNSET

from raftos.client.blocking import Blocking, blocking
from raftos.client.core import Core
from raftos.state.domains.quota import List, Quota, Quotas, Set


class AsyncQuota:
    """`client.quota`: limits on what the cluster stores."""

    def __init__(self, core: Core) -> None:
        self._core = core

    async def set(self, name: str, most: int, *, force: bool = False) -> Quota:
        """Set a quota. While usage exceeds it, writes that increase usage are rejected.

        Raises NotFound (no such quota), InvalidInput (`state.bytes` below 1 MiB), and Conflict if `most` is
        below the usage, unless `force` is set.
        """
        return await self._core.command(Set(name, most, force or UNSET), Quota)

    async def list(self, *, stale: bool = False) -> Sequence[Quota]:
        """List quotas by name, with their usage."""
        return (await self._core.query(List(), Quotas, stale=stale)).items


class BlockingQuota(Blocking):
    """`client.quota`: limits on what the cluster stores."""

    set = blocking(AsyncQuota.set)
    list = blocking(AsyncQuota.list)
