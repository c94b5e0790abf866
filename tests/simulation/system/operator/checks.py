"""The checks that an operator waits for. Each returns why not to go on, or nothing."""

from __future__ import annotations

import msgspec

from raftos.client.http.pool import Request
from raftos.errors import Unavailable
from raftos_cli.status import members_verdict


async def readyz(cluster, host):
    async with cluster.client(host) as client:
        pool = client._core.open_pool()
        try:
            await pool.send(pool.rotate(), Request("GET", "/readyz"), 2)
        except Unavailable as error:
            return error.message
    return ""


async def check_members(cluster, _host):
    """Any member may respond, however far behind it is."""
    async with cluster.client(cluster.random.choice(cluster.members), timeout_s=3) as client:
        try:
            status = await client.status()
        except Unavailable as error:
            return error.message
    return str(status.blockers) if members_verdict(msgspec.to_builtins(status)) else ""
