"""A token is revoked and grants change during a fault. No member may decide by its old state."""

from __future__ import annotations

import asyncio
from contextlib import suppress

from raftos.errors import Denied, Unauthorized, Unavailable

BOUND_S = 2
FORMER = "former/"
GRANTED = "granted/"


class AccessChanges:
    def __init__(self, cluster):
        self._cluster = cluster
        self._require = cluster.runtime.require

    async def prepare(self, admin):
        await admin.access.set_policy("app", write=[f"kv:{FORMER}"])
        self.regranted = await admin.access.create_token("user", name="regranted", policies=["app"])
        self._revoked = await admin.access.create_token("operator", name="revoked")

    async def change(self, admin):
        await asyncio.gather(
            admin.access.set_policy("app", write=[f"kv:{GRANTED}"]),
            admin.access.revoke_token(self._revoked.id),
        )

    async def check_refusals(self):
        """Use the former access at every member."""
        await asyncio.sleep(BOUND_S)
        tokens = (self._revoked.token, self.regranted.token)
        await asyncio.gather(
            *(self._try(member, token) for member in self._cluster.members for token in tokens)
        )

    async def _try(self, member, token):
        async def expect_refusal(what, call):
            with suppress(Denied, Unauthorized, Unavailable):
                await call
                self._require(False, f"{member} served {what} by an outdated token or grant")

        async with self._cluster.client(member, token=token, timeout_s=2) as client:
            await asyncio.gather(
                expect_refusal("a write", client.kv.put(FORMER + member.name, "x")),
                expect_refusal("a read", client.kv.get(FORMER + "key", default=None)),
                expect_refusal("an RPC", client.leader.transfer()),
            )

    async def check_grant(self, client):
        await client.kv.put(GRANTED + "key", "x")

    async def verify(self, admin):
        for member in self._cluster.members:
            written = await admin.kv.get(FORMER + member.name, default=None)
            self._require(written is None, f"{member} committed a write by an outdated token or grant")
