"""Reading chunks by hash from the members' disks, for backups.

The replica nodes are asked first. A client that cannot reach them, as behind a load balancer, has its own
endpoint fetch the chunk.
"""

from __future__ import annotations

import asyncio
import time
from contextlib import suppress
from functools import partial

from raftos.chunks.content import CHUNK_BYTES, Content, name_of
from raftos.client.bulk_rpc import call_once, call_with_failover
from raftos.client.core import Core
from raftos.client.http.pool import Pool, Request
from raftos.errors import Denied, NotFound, RaftosError, Unauthorized
from raftos.rpc.chunks import ATTEMPT_TIMEOUT_S, READ, Contained, ReadStore
from raftos.state.domains import files, members

PROBE_S = 2.0
REFRESH_S = 60.0


class ChunkReader:
    def __init__(self, core: Core, *, stale: bool = False) -> None:
        self._core = core
        self._stale = stale
        self._pools: dict[str, Pool] = {}
        """Connection pools by URL."""
        self._reachable: dict[str, Pool] = {}
        """The connection pools of reachable members, by member id."""
        self._holders: dict[int, tuple[str, ...]] = {}
        self._refreshed_s = 0.0

    async def refresh(self) -> None:
        """Find out where the chunks are, and which members this client can reach."""
        self._refreshed_s = time.monotonic()
        groups = await self._core.query(files.Groups(), files.AllGroups, stale=self._stale)
        known = await self._core.query(members.List(), members.Members, stale=self._stale)
        self._holders = {each.group: (*each.holders, *each.former) for each in groups.items}
        await asyncio.gather(*(self._probe(each) for each in known.items if each.endpoint))

    async def _probe(self, member: members.Member) -> None:
        """Check whether this client can reach a member directly, and record the result."""
        if member.endpoint not in self._pools:
            self._pools[member.endpoint] = self._core.pool_for(member.endpoint)
        pool = self._pools[member.endpoint]
        try:
            await pool.send(pool.pick(), Request("GET", "/livez"), PROBE_S)
        except RaftosError:
            self._reachable.pop(member.id, None)
        else:
            self._reachable[member.id] = pool

    async def read(self, group: int, names: list[bytes]) -> dict[bytes, Content]:
        """Read and verify chunks of one group, omitting those that no member has.

        Raises Unavailable, Denied.
        """
        if time.monotonic() - self._refreshed_s > REFRESH_S:
            await self.refresh()
        found: dict[bytes, Content] = {}
        # Without a quorum the placement may be outdated, so every member is asked.
        others = tuple(self._reachable) if self._stale else ()
        for member in dict.fromkeys((*self._holders.get(group, ()), *others)):
            if (pool := self._reachable.get(member)) and len(found) < len(names):
                try:
                    found |= await _read_from(pool, [name for name in names if name not in found])
                except RaftosError as error:
                    if error.retryable:
                        self._reachable.pop(member, None)
        rest = [name for name in names if name not in found]
        if len(rest) > 1:
            found |= _verified(await call_with_failover(self._core, READ, ReadStore(rest)), rest)
        for name in rest:
            if name not in found:
                found |= await self._relay(group, name)
        return found

    async def _relay(self, group: int, name: bytes) -> dict[bytes, Content]:
        """Have the client's own endpoint fetch one chunk. The result is empty if it cannot."""
        pool = self._core.open_pool()
        for _ in range(2):
            try:
                return await _read_one(pool, name, f"?group={group}", 3 * ATTEMPT_TIMEOUT_S)
            except (Denied, Unauthorized):
                raise
            except RaftosError:
                # Fails over to the majority, or raises: an outage is not a missing chunk.
                await self._core.query(members.List(), members.Members, stale=self._stale)
        return {}

    async def close(self) -> None:
        for pool in self._pools.values():
            await pool.close()


async def _read_from(pool: Pool, names: list[bytes]) -> dict[bytes, Content]:
    """Read chunks from one member, and return the intact ones by hash."""
    if len(names) == 1:
        return await _read_one(pool, names[0], "", ATTEMPT_TIMEOUT_S)
    exchange = partial(pool.exchange, pool.pick(), idle_timeout_s=ATTEMPT_TIMEOUT_S)
    return _verified(await call_once(exchange, READ, ReadStore(names), ATTEMPT_TIMEOUT_S), names)


async def _read_one(pool: Pool, name: bytes, query: str, timeout_s: float) -> dict[bytes, Content]:
    """Read one chunk, and return it by its hash. The result is empty if it is missing or damaged."""
    with suppress(NotFound):
        path = f"/v1/stores/{name.hex()}{query}"
        endpoint = pool.pick()
        watch = pool.watchdog(endpoint, PROBE_S)
        async with pool.exchange(endpoint, "GET", path, idle_timeout_s=timeout_s, watch=watch) as reply:
            content = bytearray(min(reply.size_bytes, CHUNK_BYTES))
            await reply.fill(memoryview(content), timeout_s)
        if name_of(content) == name:
            return {name: content}
    return {}


def _verified(answer: Contained, names: list[bytes]) -> dict[bytes, Content]:
    """Return the received chunks whose hashes are among `names`, by hash."""
    wanted = set(names)
    return {name: content for content in answer.contents if (name := name_of(content)) in wanted}
