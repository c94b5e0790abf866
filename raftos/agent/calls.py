"""Handles RPCs to an agent that has no API listener. They arrive inside heartbeat responses."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterable

import msgspec
import structlog

from raftos.client.contexts import Target
from raftos.client.core import Core
from raftos.errors import UNDECODABLE, InvalidInput, RaftosError
from raftos.rpc.agents import RETURN, AgentCall, Return
from raftos.rpc.base import MEMBER, Served

CALL_TIMEOUT_S = 2.0
"""The timeout of an RPC from a cluster member to this agent; the member uses the same timeout."""

_log = structlog.get_logger(__name__)


class CallHandler:
    """Runs calls with the `served` RPC handlers, and sends each result to the member that made the call."""

    def __init__(self, served: Iterable[Served], access: Target) -> None:
        self._served = {each.verb.name: each for each in served}
        self._access = access
        self._in_flight: dict[str, asyncio.Task[None]] = {}
        self._members: dict[str, Core] = {}

    def take(self, calls: Iterable[AgentCall]) -> None:
        """Start the calls that are not already in progress."""
        for call in calls:
            if call.id not in self._in_flight:
                task = asyncio.create_task(self._handle(call), name="agent call")
                self._in_flight[call.id] = task
                task.add_done_callback(lambda _, done=call.id: self._in_flight.pop(done))  # type: ignore[misc]

    async def close(self) -> None:
        for task in self._in_flight.values():
            task.cancel()
        for core in self._members.values():
            await core.close()

    async def _handle(self, call: AgentCall) -> None:
        """Run one call, and send its result or error to the member that made it."""
        try:
            outcome = Return(call.id, await self._dispatch(call))
        except RaftosError as error:
            outcome = Return(call.id, error=error.body())
        try:
            await self._member(call.reply_to).ask(RETURN, outcome)
        except RaftosError as error:  # The calling member repeats the call if it still needs the result.
            _log.info(
                "could not return the result of a call to the member", verb=call.verb, reason=error.message
            )

    async def _dispatch(self, call: AgentCall) -> bytes:
        """Decode a call's request, run its handler, and return the encoded response."""
        served = self._served.get(call.verb)
        if served is None:
            raise InvalidInput("this node does not support the request; upgrade it")
        try:
            request = msgspec.msgpack.decode(call.body, type=served.verb.request)
        except UNDECODABLE as error:
            raise InvalidInput(f"this node cannot decode the request: {error}") from error
        response = await served.handler(request, MEMBER, time.monotonic() + CALL_TIMEOUT_S)
        return msgspec.msgpack.encode(response)

    def _member(self, url: str) -> Core:
        """Return the cached RPC client of the member at `url`."""
        if url not in self._members:
            target = msgspec.structs.replace(self._access, endpoints=(url,))
            self._members[url] = Core(target, timeout_s=CALL_TIMEOUT_S, attempt_timeout_s=CALL_TIMEOUT_S)
        return self._members[url]
