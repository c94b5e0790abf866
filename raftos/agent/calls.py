"""Handles calls that reach an agent in heartbeat responses, since it has no listener."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterable

import msgspec
import structlog

from raftos.client.contexts import Target
from raftos.client.core import Core
from raftos.errors import UNDECODABLE, InvalidInput, RaftosError
from raftos.rpc.agents import RETURN, Errand, Return
from raftos.rpc.base import MEMBER, Served

PATIENCE_S = 2.0
"""The member that asks does not wait longer."""

_log = structlog.get_logger(__name__)


class CallHandler:
    """Does errands with the verbs that are `served` here, and returns each outcome to who waits for it."""

    def __init__(self, served: Iterable[Served], access: Target) -> None:
        self._served = {each.verb.name: each for each in served}
        self._access = access
        self._under_way: dict[str, asyncio.Task[None]] = {}
        self._members: dict[str, Core] = {}

    def take(self, errands: Iterable[Errand]) -> None:
        """Begin with those that are not under way."""
        for errand in errands:
            if errand.id not in self._under_way:
                task = asyncio.create_task(self._do(errand), name="errand")
                self._under_way[errand.id] = task
                task.add_done_callback(lambda _, done=errand.id: self._under_way.pop(done))  # type: ignore[misc]

    async def close(self) -> None:
        for task in self._under_way.values():
            task.cancel()
        for core in self._members.values():
            await core.close()

    async def _do(self, errand: Errand) -> None:
        try:
            outcome = Return(errand.id, await self._answer(errand))
        except RaftosError as error:
            outcome = Return(errand.id, error=error.body())
        try:
            await self._member(errand.reply_to).ask(RETURN, outcome)
        except RaftosError as error:  # It asks again if it still wants to know.
            _log.info("nobody took the outcome of an errand", verb=errand.verb, reason=error.message)

    async def _answer(self, errand: Errand) -> bytes:
        served = self._served.get(errand.verb)
        if served is None:
            raise InvalidInput("this node does not support the request; upgrade it")
        try:
            wanted = msgspec.msgpack.decode(errand.body, type=served.verb.request)
        except UNDECODABLE as error:
            raise InvalidInput(f"this node cannot decode the request: {error}") from error
        given = await served.handler(wanted, MEMBER, time.monotonic() + PATIENCE_S)
        return msgspec.msgpack.encode(given)

    def _member(self, url: str) -> Core:
        if url not in self._members:
            target = msgspec.structs.replace(self._access, endpoints=(url,))
            self._members[url] = Core(target, timeout_s=PATIENCE_S, attempt_timeout_s=PATIENCE_S)
        return self._members[url]
