"""Sends calls to agents that have no listener, and waits for their results.

    this member -- errand --> leader -- news --> member where the agent waits -- answer to its sync --> agent
         ^------------------------------------ POST /v1/agents/return ------------------------------------|

Only the leader knows where an agent spoke last. Whatever is lost on the way is sent again, under the same id,
until the time is over; the agent does it once.
"""

from __future__ import annotations

import asyncio
import secrets
import time
from collections.abc import Awaitable, Callable

import msgspec

from raftos.consensus.base import Consensus
from raftos.errors import UNDECODABLE, InvalidInput, NoQuorum, RaftosError, Unavailable, error_for
from raftos.rpc.agents import Errand, Return, Returned
from raftos.rpc.base import Identity

ERRAND = b"errand"
"""The begin of a member's message to the leader; a space, the agent's id and the errand follow."""
AGAIN_S = 0.3

PassOn = Callable[[str, Errand], Awaitable[None]]
"""`pass_on(agent_id, errand)` is the leader's. Raises Unavailable."""

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(tuple[str, Errand]).decode


class AgentCaller:
    """The errands of one member; `reply_to` is the URL of its API."""

    def __init__(self, member_id: str, reply_to: str, consensus: Consensus) -> None:
        self._member_id = member_id
        self._reply_to = reply_to
        self._consensus = consensus
        self._pass_on: PassOn | None = None
        self._open: dict[str, asyncio.Future[Return]] = {}

    def led_by(self, pass_on: PassOn) -> None:
        """Set what sends errands to agents while this member leads."""
        self._pass_on = pass_on

    async def run(self, agent_id: str, verb: str, body: bytes, timeout_s: float) -> bytes:
        """Have an agent answer a request, both as msgpack. Raises Unavailable, and what the agent raises."""
        errand = Errand(secrets.token_hex(16), verb, body, self._reply_to)
        outcome: asyncio.Future[Return] = asyncio.get_running_loop().create_future()
        self._open[errand.id] = outcome
        until_s, trouble = time.monotonic() + timeout_s, "it is not responding"
        try:
            while not outcome.done() and (left_s := until_s - time.monotonic()) > 0:
                try:
                    await self._send(agent_id, errand)
                except RaftosError as error:
                    trouble = error.message
                await asyncio.wait([outcome], timeout=min(AGAIN_S, left_s))
        finally:
            del self._open[errand.id]
        if not outcome.done():
            raise Unavailable(trouble)
        returned = outcome.result()
        if returned.error is not None:
            raise error_for(returned.error.code, returned.error.message)
        return returned.body

    async def _send(self, agent_id: str, errand: Errand) -> None:
        leader_id = self._consensus.status().leader_id
        if leader_id is None:
            raise NoQuorum("no leader is known")
        if leader_id == self._member_id:
            await self._passed_on(agent_id, errand)
        else:
            body = b"%b %b" % (ERRAND, _encode((agent_id, errand)))
            await self._consensus.ask(leader_id, body, AGAIN_S)

    async def _passed_on(self, agent_id: str, errand: Errand) -> None:
        if self._pass_on is None:
            raise Unavailable("this member is not the leader yet")
        await self._pass_on(agent_id, errand)

    async def receive(self, _peer_id: str, body: bytes) -> bytes:
        """Pass on the errand of another member. Raises Unavailable if this member does not lead."""
        try:
            agent_id, errand = _decode(body)
        except UNDECODABLE as error:
            raise InvalidInput(f"this version cannot decode the agent call: {error}") from error
        await self._passed_on(agent_id, errand)
        return b""

    async def returned(self, outcome: Return, _who: Identity, _deadline: float) -> Returned:
        """Take the outcome of an errand from an agent."""
        awaited = self._open.get(outcome.id)
        if awaited is None or awaited.done():
            return Returned(awaited=False)
        awaited.set_result(outcome)
        return Returned(awaited=True)
