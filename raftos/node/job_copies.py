"""Serves `jobs.prepare_copy` with the client's own code, so that a copy follows the rules of `raftos run`."""

from __future__ import annotations

import asyncio
import importlib
from typing import TYPE_CHECKING, Any, TypeVar, cast

import msgspec

from raftos.errors import RaftosError
from raftos.member.member import Member
from raftos.rpc.access import WHOAMI, Myself, WhoAmI
from raftos.rpc.base import Identity, Verb
from raftos.rpc.jobs import PREPARE_COPY, PrepareCopy, PreparedCopy
from raftos.state.command import Command, Ok, Query, decode_result
from raftos.state.domains.access import memberships

if TYPE_CHECKING:
    from raftos.client.core import Core

Value = TypeVar("Value")


class _CallerRequests:
    """The part of a client's `Core` that a copy needs. Each request is authorized as the caller's own."""

    def __init__(self, member: Member, who: Identity, deadline: float) -> None:
        self._member = member
        self._who = who
        self._deadline = deadline

    async def query(self, query: Query, _decode: type[Value]) -> Value:
        return cast("Value", await self._member.query_one(self._who, query, self._deadline))

    async def command(self, command: Command, decode: type[Value]) -> Value:
        [outcome] = await self._member.submit(self._who, [(None, command)], self._deadline)
        if isinstance(outcome, RaftosError):
            raise outcome
        result = decode_result(outcome)
        assert isinstance(result, Ok)
        return msgspec.convert(result.value, decode)

    async def ask(self, verb: Verb[Any, Any], _request: WhoAmI) -> Myself:
        """Return those facts of `whoami` that determine the owner of new work."""
        who = self._who
        assert verb is WHOAMI
        assert who.role is not None
        token_team = self._member.read_now(lambda db: memberships.team_of_token(db, who.principal))
        team = token_team or memberships.team_named_by(who.principal)
        cluster = self._member.config.cluster
        return Myself(who.name, who.role, cluster, None, works_as=team or "", principal=who.principal)


class JobCopies:
    def __init__(self, member: Member) -> None:
        self._member = member
        self.served = (PREPARE_COPY.by(self.prepare),)

    async def prepare(self, request: PrepareCopy, who: Identity, deadline: float) -> PreparedCopy:
        # Most members never need the client's modules, whose import would hold the event loop.
        await asyncio.to_thread(importlib.import_module, "raftos.client.jobs.copies")
        from raftos.client.jobs.copies import prepare_copy

        return await prepare_copy(cast("Core", _CallerRequests(self._member, who, deadline)), request)
