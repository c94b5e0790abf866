"""Sends calls to agents that have no listener, and waits for their results.

    this member -- call --> leader -- update --> the agent's member -- heartbeat response --> agent
         ^------------------------------- POST /v1/agents/return -------------------------------|

Only the leader knows which member an agent last sent a heartbeat to. The call (an `AgentCall`) is resent
under the same id until the timeout, and the agent runs it only once.
"""

from __future__ import annotations

import asyncio
import secrets
import time
from collections.abc import Awaitable, Callable

import msgspec

from raftos.consensus.base import Consensus
from raftos.errors import UNDECODABLE, InvalidInput, NoQuorum, RaftosError, Unavailable, error_for
from raftos.rpc.agents import AgentCall, Return, Returned
from raftos.rpc.base import Identity

CALL_PREFIX = b"errand"
"""Prefix of the peer message that forwards an agent RPC to the leader.

A space and the encoded (agent id, call) follow.
"""
RESEND_INTERVAL_S = 0.3

ForwardCall = Callable[[str, AgentCall], Awaitable[None]]
"""The leader's function that forwards a call to an agent, given its id. Raises Unavailable."""

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(tuple[str, AgentCall]).decode


class AgentCaller:
    """Makes calls to agents on behalf of one member. `reply_to` is the URL of that member's API."""

    def __init__(self, member_id: str, reply_to: str, consensus: Consensus) -> None:
        self._member_id = member_id
        self._reply_to = reply_to
        self._consensus = consensus
        self._forward: ForwardCall | None = None
        self._pending: dict[str, asyncio.Future[Return]] = {}

    def led_by(self, forward: ForwardCall) -> None:
        """Set the function that forwards calls to agents while this member is the leader."""
        self._forward = forward

    async def run(self, agent_id: str, verb: str, body: bytes, timeout_s: float) -> bytes:
        """Run an RPC on an agent; the request and the response are msgpack.

        Raises Unavailable on timeout, or the error that the agent returned.
        """
        call = AgentCall(secrets.token_hex(16), verb, body, self._reply_to)
        outcome: asyncio.Future[Return] = asyncio.get_running_loop().create_future()
        self._pending[call.id] = outcome
        until_s = time.monotonic() + timeout_s
        reason = f"no response within {timeout_s:g} s"
        try:
            while not outcome.done() and (left_s := until_s - time.monotonic()) > 0:
                try:
                    await self._send(agent_id, call)
                except RaftosError as error:
                    reason = error.message
                await asyncio.wait([outcome], timeout=min(RESEND_INTERVAL_S, left_s))
        finally:
            del self._pending[call.id]
        if not outcome.done():
            raise Unavailable(reason)
        returned = outcome.result()
        if returned.error is not None:
            raise error_for(returned.error.code, returned.error.message)
        return returned.body

    async def _send(self, agent_id: str, call: AgentCall) -> None:
        """Send a call to the leader, which forwards it to the agent. Raises Unavailable."""
        leader_id = self._consensus.status().leader_id
        if leader_id is None:
            raise NoQuorum("no leader is known")
        if leader_id == self._member_id:
            await self._forward_as_leader(agent_id, call)
        else:
            body = b"%b %b" % (CALL_PREFIX, _encode((agent_id, call)))
            await self._consensus.ask(leader_id, body, RESEND_INTERVAL_S)

    async def _forward_as_leader(self, agent_id: str, call: AgentCall) -> None:
        if self._forward is None:
            raise Unavailable("this member is not the leader yet")
        await self._forward(agent_id, call)

    async def receive(self, _peer_id: str, body: bytes) -> bytes:
        """Forward another member's call to its agent. Raises Unavailable if this member is not the leader."""
        try:
            agent_id, call = _decode(body)
        except UNDECODABLE as error:
            raise InvalidInput(f"this version cannot decode the agent call: {error}") from error
        await self._forward_as_leader(agent_id, call)
        return b""

    async def accept_result(self, outcome: Return, _who: Identity, _deadline: float) -> Returned:
        """Accept a call's result from an agent, and wake the caller if it is still waiting."""
        future = self._pending.get(outcome.id)
        if future is None or future.done():
            return Returned(awaited=False)
        future.set_result(outcome)
        return Returned(awaited=True)
