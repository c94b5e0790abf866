"""RPCs that carry batches of small files. Like large chunks, they time out only without progress."""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec

from raftos.client.http.pool import MSGPACK
from raftos.common.body_reader import IDLE_TIMEOUT_S
from raftos.errors import RaftosError
from raftos.rpc.base import Given, Verb, Wanted

if TYPE_CHECKING:
    from raftos.client.core import Core, Exchange


async def call_once(
    exchange: Exchange, verb: Verb[Wanted, Given], request: Wanted, stall_s: float = IDLE_TIMEOUT_S
) -> Given:
    """Call an RPC on one member. Raises RaftosError, also if the response stalls for `stall_s`."""
    encoded = msgspec.msgpack.encode(request)
    async with exchange("POST", verb.route, encoded, headers=f"Content-Type: {MSGPACK}\r\n") as reply:
        body = bytearray(reply.size_bytes)
        await reply.fill(memoryview(body), stall_s)
    try:
        return msgspec.msgpack.decode(body, type=verb.answer)
    except msgspec.DecodeError as error:
        raise RaftosError(f"the response to {verb.name} is invalid: {error}") from error


async def call_with_failover(core: Core, verb: Verb[Wanted, Given], request: Wanted) -> Given:
    """Call an idempotent RPC on any member. Raises RaftosError."""
    has_started = False

    async def attempt(exchange: Exchange) -> Given:
        nonlocal has_started
        has_started = True  # On a slow link, the first attempt alone can outlast the timeout.
        return await call_once(exchange, verb, request)

    return await core.transfer(attempt, progress=lambda: has_started)
