"""Changing who belongs to the cluster, as a user asks one member for it.

What consensus agrees on (ids, addresses, who votes) and what the domain `members` keeps (names, endpoints)
are brought together here. Each request may be made again after any failure, at any member, and then
finishes what was begun:

| asked   | steps, in this order                                                                         |
|---------|----------------------------------------------------------------------------------------------|
| join    | announce name and addresses -> add it to the configuration -> tell it where everybody is      |
| promote | let it vote                                                                                  |
| remove  | have its files elsewhere -> hand leadership over if it leads -> take it out of the           |
|         | configuration -> forget its name                                                             |

A removal that stops before its last step is finished by the leader's control loop
(`control/membership.py`), so no name stays taken by a member that is gone.

One change at a time: where another one is under way (`Busy`), the next waits for it until its deadline.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Mapping
from typing import Any

import msgspec

from raftos.config import is_loopback
from raftos.consensus import configuration
from raftos.consensus.base import Status
from raftos.consensus.configuration import MAX_PEERS, Add, Change, Standing, check
from raftos.errors import (
    Busy,
    Conflict,
    InvalidInput,
    LimitReached,
    NotFound,
    RaftosError,
    StartupError,
    Unavailable,
)
from raftos.member.handlers.decommission import empty
from raftos.member.member import Member
from raftos.rpc.base import MEMBER, Identity
from raftos.rpc.cluster import (
    JOIN,
    MEMBERS,
    PROMOTE,
    REMOVE,
    Changed,
    Join,
    Joined,
    Known,
    Membership,
    Promote,
    Remove,
    Role,
    ShowMembers,
)
from raftos.state.command import Query
from raftos.state.domains import members
from raftos.state.domains.access import Use

RETRY_S = 0.05
"""How long a change waits before it asks again whether another one has ended."""

REST_S = 0.5
"""How long writes go on between two attempts to hand leadership over, as each makes them wait."""


class MembershipService:
    """All deadlines are `time.monotonic()` seconds."""

    def __init__(self, member: Member) -> None:
        self._member = member
        self.served = (
            MEMBERS.by(self.show),
            JOIN.by(self.join),
            PROMOTE.by(self.promote),
            REMOVE.by(self.remove),
        )

    async def show(self, _: ShowMembers, _who: Identity, deadline: float) -> Membership:
        """The members of the cluster, as of now. Raises NoQuorum, NotReady."""
        return await self._show(deadline)

    async def _show(self, deadline: float) -> Membership:
        await self._member.consensus.read_barrier(deadline)
        return self._view()

    async def join(self, newcomer: Join, who: Identity, deadline: float) -> Joined:
        """Let a member in, or tell one that is in already where the others are.

        A token that was made for a number of machines counts this one. Raises InvalidInput, LimitReached,
        Denied (the token is used up), Conflict (its name is taken, or its id was removed), Unavailable.
        """
        standing = Standing.LEARNER if newcomer.role == "learner" else Standing.JOINING
        add = Add(newcomer.id, newcomer.peer_address, standing)
        check(add)
        if not self._member.config.tls:
            _require_loopback(newcomer)
        await self._require_room(newcomer.id, deadline)
        if who.token:
            await self._member.submit_own(Use(who.token, newcomer.id), deadline)
        await self._announce(newcomer, deadline)
        await self._change(add, deadline)
        found = await self._show(deadline)
        secret = "\n".join(each.hex() for each in self._member.credentials.secrets)
        return Joined(found.cluster, found.cluster_id, found.items, secret)

    async def promote(self, wanted: Promote, _who: Identity, deadline: float) -> Changed:
        """Let a learner vote. Raises NotFound, Conflict, Unavailable."""
        found = await self._find(wanted.target, deadline)
        if found.role == "voter":
            return _told(found, "voter", changed=False)
        if found.role == "none":
            raise Conflict(f"{found.name} does not belong to the cluster; it has to join first")
        await self._change(configuration.Promote(found.id), deadline)
        return _told(found, "voter", changed=True)

    async def remove(self, wanted: Remove, _who: Identity, deadline: float) -> Changed:
        """Send a member away for good, handing over leadership first if it leads.

        Raises NotFound, Conflict, Moving (others do not have all of its files yet), Unavailable.
        """
        found = await self._find(wanted.target, deadline)
        if found.role != "none":
            if not wanted.force:
                await self._refuse_risk(found)
                await empty(self._member, found.id, found.name, deadline)
            await self._hand_over(found, deadline)
            await self._change(configuration.Remove(found.id), deadline)
        is_known = found.id in self._member.roster.all_records()
        if is_known:
            await self._forget(found.id, deadline)
        return _told(found, "none", changed=found.role != "none" or is_known)

    # The steps.

    async def _require_room(self, newcomer_id: str, deadline: float) -> None:
        """Raises LimitReached before a name is announced that nobody would come to have."""
        await self._member.consensus.read_barrier(deadline)
        status = self._member.consensus.status()
        belong = (*status.voters, *status.learners)
        if newcomer_id not in belong and len(belong) >= MAX_PEERS:
            raise LimitReached(f"the cluster has {len(belong)} members already; remove one first")

    async def _announce(self, newcomer: Join, deadline: float) -> None:
        announced = members.Announce(
            id=newcomer.id,
            name=newcomer.name,
            endpoint=newcomer.endpoint,
            peer_address=newcomer.peer_address,
        )
        announced.validate()
        try:
            owner = await self._ask(members.Get(name=newcomer.name), deadline)
        except NotFound:
            owner = None
        if owner is not None:
            if msgspec.structs.asdict(announced).items() <= msgspec.structs.asdict(owner).items():
                return
            if owner.id in self._member.consensus.status().removed:
                await self._member.submit_own(members.Forget(owner.id), deadline)
        await self._member.submit_own(announced, deadline)

    async def _change(self, change: Change, deadline: float) -> None:
        """Agree on a change, after those that are under way."""
        while True:
            try:
                await self._member.consensus.change(change, deadline)
            except Busy:
                if deadline - time.monotonic() < RETRY_S:
                    raise
                await asyncio.sleep(RETRY_S)
            except Conflict as error:
                raise Conflict(self._member.roster.with_names(error.message)) from error
            else:
                return

    async def _hand_over(self, found: Known, deadline: float) -> None:
        consensus = self._member.consensus
        if consensus.status().voters == (found.id,):
            raise Conflict(
                f"{found.name} is the last voter, so it cannot be removed; `raftos dev stop --purge` "
                "deletes a whole cluster"
            )
        while consensus.status().leader_id == found.id:
            try:
                await self._member.roster.transfer(None, deadline)
            except (Unavailable, Busy) as error:
                rest_s = REST_S if isinstance(error, Busy) else RETRY_S
                if deadline - time.monotonic() < rest_s:
                    raise
                await asyncio.sleep(rest_s)
            # It may be done, and this member not have heard yet who leads now.
            await asyncio.sleep(RETRY_S)

    async def _forget(self, member_id: str, deadline: float) -> None:
        try:
            await self._member.submit_own(members.Forget(member_id), deadline)
        except Unavailable:
            # It is removed all the same, perhaps this very member; the leader forgets the name in a moment.
            return

    async def _refuse_risk(self, found: Known) -> None:
        """Raises Conflict where a voter that answers would go, and those left could not spare another."""
        voters = self._member.consensus.status().voters
        answering = await self._member.reports()
        silent = [voter for voter in voters if voter != found.id and voter not in answering]
        left = len(voters) - 1
        spare = left - len(silent) - (left // 2 + 1)
        if found.id in voters and found.id in answering and silent and spare == 0:
            names = " and ".join(sorted(map(self._member.roster.name_of, silent)))
            raise Conflict(
                f"without {found.name} no other member could fail, as {names} cannot be reached; bring it "
                "back or remove it first, or add --force"
            )

    # What is known.

    async def _find(self, target: str, deadline: float) -> Known:
        """The member of a name or an id, also one that was removed. Raises NotFound, Unavailable."""
        items = (await self._show(deadline)).items
        for known in (*(item for item in items if item.id == target), *items):
            if target in {known.id, known.name}:
                return known
        removed: members.RemovedMembers = await self._ask(members.ListRemoved(), deadline)
        for gone in removed.items:
            if target in {gone.id, gone.name}:
                return _outsider(gone.id, gone.name)
        if target in self._member.consensus.status().removed:
            return _outsider(target, target)
        raise NotFound(f"no member is called {target!r}; `raftos node ls` lists them")

    def _view(self) -> Membership:
        status, records = self._member.consensus.status(), self._member.roster.all_records()
        listed = dict.fromkeys((*status.voters, *status.learners, *records))
        items = [self._known(member_id, status, records) for member_id in listed]
        config = self._member.config
        return Membership(config.cluster, config.cluster_id, sorted(items, key=lambda item: item.name))

    def _known(self, member_id: str, status: Status, records: Mapping[str, Any]) -> Known:
        record = records.get(member_id)
        known = record or self._member.config.voter(member_id)
        return Known(
            id=member_id,
            name=known.name if known else member_id,
            role=_role_of(member_id, status),
            state=record.state if record else None,
            peer_address=known.peer_address if known else "",
            endpoint=known.endpoint if known else "",
        )

    async def _ask(self, query: Query, deadline: float) -> Any:
        """The answer as of now. Raises what it is refused with, Unavailable."""
        [answer] = await self._member.query(MEMBER, [query], "linearizable", deadline)
        if isinstance(answer, RaftosError):
            raise answer
        return answer


def _role_of(member_id: str, status: Status) -> Role:
    if member_id in status.voters:
        return "voter"
    return "learner" if member_id in status.learners else "none"


def _outsider(member_id: str, name: str) -> Known:
    return Known(id=member_id, name=name or member_id, role="none", state=None, peer_address="", endpoint="")


def _told(found: Known, role: Role, *, changed: bool) -> Changed:
    return Changed(found.id, found.name, role, changed)


def _require_loopback(newcomer: Join) -> None:
    try:
        inside = is_loopback(newcomer.peer_address)
    except StartupError as error:
        raise InvalidInput(f"peer_address: {error.message}") from None
    if not inside:
        raise InvalidInput(
            f"peer_address {newcomer.peer_address!r} is not a loopback address, and this cluster has no TLS; "
            "use 127.0.0.1, or set `tls` for all members"
        )
