"""The disks of all members, by the members' ids: this one's own, and the others' over their API.

Bytes never go over the links of consensus: those are ordered, and what is agreed on would wait behind them.
"""

from __future__ import annotations

import time
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager

import msgspec

from raftos.chunks.content import Content, Damaged, name_of
from raftos.client.contexts import Target
from raftos.client.http.pool import MSGPACK, Pool, Request
from raftos.client.http.trust import Trust
from raftos.errors import InvalidInput, NotFound, RaftosError, Unavailable, Unreachable
from raftos.files.groups import Groups
from raftos.files.store import Store
from raftos.rpc import chunks as verbs
from raftos.rpc.base import Given, Verb, Wanted
from raftos.security.keys import read
from raftos.state.domains import members

PATIENCE_S = 10.0
"""How long another member may say nothing while a chunk is on its way."""
CLIENT_READ = "raftos-client-read"
"""Marks a read that counts for tiering. A header, because older members reject unknown parameters."""
ASK_S = 1.0
INSPECT_S = 60.0
AVOID_S = 3.0
"""A member that failed is asked after the others for so long."""

Chunk = tuple[bytes, Content]
"""A name and its content."""


class Peers:
    """`access` has the token with which members ask each other. All methods raise RaftosError."""

    def __init__(self, own_id: str, store: Store, groups: Groups, access: Target) -> None:
        self.own_id = own_id
        self._store = store
        self._groups = groups
        self._access = access
        credential = read(access.token)
        self._trust = Trust(access.authority, credential.pin if credential else "")
        self._pools: dict[str, Pool] = {}
        """By URL."""
        self._avoided: dict[str, float] = {}
        """By member, until when."""

    async def has(self, member: str, names: Collection[bytes], patience_s: float = ASK_S) -> set[bytes]:
        """Those that a member has, synced."""
        if member == self.own_id:
            return await self._store.has(names)
        return set((await self._ask(member, verbs.HAS, verbs.AskStore(list(names)), patience_s)).hashes)

    async def on_disk(self, member: str, names: Collection[bytes]) -> set[bytes]:
        """As `has`, including chunks that garbage collection is examining."""
        if member == self.own_id:
            return await self._store.on_disk(names)
        request = verbs.AskStore(list(names), with_leaving=True)
        try:
            return set((await self._ask(member, verbs.HAS, request, PATIENCE_S)).hashes)
        except InvalidInput:  # Version 0.1.0 lacks the field; no version can be dropped while it is a member.
            return await self.has(member, names, PATIENCE_S)

    async def keep(self, member: str, name: bytes, buffer: memoryview, size_bytes: int) -> None:
        """Have a member store the chunk at the beginning of a buffer; it has synced it when this returns.

        The content has been compared with the name.
        """
        if member == self.own_id:
            await self._store.keep(name, buffer, size_bytes, is_verified=True)
            return
        pool = await self._pool(member)
        with self._judging(member):
            path = f"/v1/stores/{name.hex()}"
            body = buffer[:size_bytes]
            async with pool.exchange(pool.pick(), "PUT", path, body, patience_s=PATIENCE_S) as reply:
                await reply.answer()

    async def keep_small(self, member: str, chunks: Sequence[Chunk]) -> None:
        """The same with short chunks, up to 3 MiB together."""
        if member == self.own_id:
            await self._store.keep_small(chunks)
            return
        contents = [bytes(content) for _, content in chunks]
        await self._ask(member, verbs.KEEP, verbs.Keep(contents), PATIENCE_S)

    async def read(
        self, member: str, name: bytes, buffer: memoryview, *, for_client: bool = False
    ) -> Content:
        """The verified content of a chunk on a member's disk, in the buffer or elsewhere."""
        if member == self.own_id:
            return await self._store.read(name, buffer, for_client=for_client)
        pool = await self._pool(member)
        with self._judging(member):
            path = f"/v1/stores/{name.hex()}"
            headers = f"{CLIENT_READ}: 1\r\n" if for_client else ""
            async with pool.exchange(
                pool.pick(), "GET", path, headers=headers, patience_s=PATIENCE_S
            ) as reply:
                content = buffer[: await reply.fill(buffer)]
        if await self._store.name_of(content) != name:
            raise Damaged(f"chunk {name.hex()} from {member} does not match its hash")
        return content

    async def read_small(self, member: str, names: Sequence[bytes]) -> list[Chunk]:
        """The short chunks that a member has of these, as many as travel together."""
        answer = await self._ask(member, verbs.READ, verbs.ReadStore(list(names)), PATIENCE_S)
        wanted = set(names)
        return [(name, each) for each in answer.contents if (name := name_of(each)) in wanted]

    async def promote(self, member: str, names: list[bytes]) -> int:
        """Have another member move chunks to its hot tier; returns the bytes moved."""
        try:
            answer = await self._ask(member, verbs.PROMOTE, verbs.PromoteChunks(names), verbs.WARM_S)
        except NotFound:  # A version without tiers.
            return 0
        return answer.moved_bytes

    async def inspect(self, member: str) -> verbs.Inspected:
        """Have another member compare its disk with what it is to hold."""
        return await self._ask(member, verbs.INSPECT, verbs.Inspect(), INSPECT_S)

    def ranked(self, candidates: Iterable[str], turn: int = 0) -> list[str]:
        """Members without repetition: this one, then those that did not fail lately, `turn` by turn."""
        now = time.monotonic()
        found = [each for each in dict.fromkeys(candidates) if each != self.own_id]
        found = found[turn % len(found) :] + found[: turn % len(found)] if found else []
        found.sort(key=lambda member: self._avoided.get(member, 0.0) > now)
        return [self.own_id, *found] if self.own_id in candidates else found

    async def everyone(self) -> list[str]:
        """The ids of all members."""
        return [member.id for member in (await self._groups.ask(members.List())).items]

    async def close(self) -> None:
        for pool in self._pools.values():
            await pool.close()

    async def _ask(self, member: str, verb: Verb[Wanted, Given], wanted: Wanted, patience_s: float) -> Given:
        pool = await self._pool(member)
        request = Request("POST", verb.route, msgspec.msgpack.encode(wanted), MSGPACK)
        with self._judging(member):
            answer = await pool.send(pool.pick(), request, patience_s)
        return msgspec.msgpack.decode(answer.body, type=verb.answer)

    async def _pool(self, member: str) -> Pool:
        endpoint = (await self._groups.ask(members.Get(id=member))).endpoint
        if not endpoint:
            raise Unreachable(f"member {member} has not registered its address yet")
        if endpoint not in self._pools:
            self._pools[endpoint] = Pool([endpoint], self._access.token, self._trust)
        return self._pools[endpoint]

    @contextmanager
    def _judging(self, member: str) -> Iterator[None]:
        """Remember whether a member did what it was asked for."""
        try:
            yield
        except RaftosError as error:
            if isinstance(error, Unavailable):
                self._avoided[member] = time.monotonic() + AVOID_S
            raise
        self._avoided.pop(member, None)
