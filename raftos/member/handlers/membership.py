"""Handlers of the membership RPCs: list, join, promote and remove.

They keep the Raft configuration (ids, addresses, voters) consistent with the `members` domain (names,
endpoints). Each request can be retried after any failure, at any member, and then completes the remaining
steps:

| request | steps, in order                                                                          |
|---------|------------------------------------------------------------------------------------------|
| join    | record the name and addresses -> add to the configuration -> return the member list      |
| promote | make the learner a voter                                                                 |
| remove  | move its files -> transfer leadership if it leads -> remove from the configuration ->    |
|         | delete its record                                                                        |

If a removal stops before its last step, the leader's control loop finishes it (`control/membership.py`), so a
removed member's name is always released.

Only one change runs at a time. While another is in progress (`Busy`), a request waits until its deadline.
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
    REJOIN_ADVICE,
    Busy,
    Conflict,
    InvalidInput,
    LimitReached,
    NotFound,
    StartupError,
    Unavailable,
)
from raftos.member.handlers.decommission import cancel_drain, drain_store
from raftos.member.health.monitor import proof_timeout_s
from raftos.member.member import Member
from raftos.rpc.base import MEMBER, Identity
from raftos.rpc.cluster import (
    CANCEL_REMOVAL,
    JOIN,
    MEMBERS,
    PROMOTE,
    REMOVE,
    CancelRemoval,
    Changed,
    CurrentMembership,
    Join,
    Joined,
    Known,
    Membership,
    Promote,
    Remove,
    Role,
    ShowMembers,
)
from raftos.state.domains import members
from raftos.state.domains.access import Use
from raftos.state.domains.agents import ENCRYPTED
from raftos.state.domains.volumes import ListVolumes, Volumes
from raftos.state.domains.volumes.removal import require_no_volumes
from raftos.state.tally import EVENTS_RESUMED

RETRY_S = 0.05
"""Delay before retrying a membership change that is blocked by another one."""

RESPOND_S = 1.0
"""The time that a waiting request keeps for its response."""

TRANSFER_PAUSE_S = 0.5
"""Pause between attempts to transfer leadership. Each attempt blocks writes; the pause lets them run."""


class MembershipService:
    """Handles the membership RPCs. All deadlines are `time.monotonic()` seconds."""

    def __init__(self, member: Member) -> None:
        self._member = member
        self.served = (
            MEMBERS.by(self.show),
            JOIN.by(self.join),
            PROMOTE.by(self.promote),
            REMOVE.by(self.remove),
            CANCEL_REMOVAL.by(self.cancel_removal),
        )

    async def show(self, _: ShowMembers, _who: Identity, deadline: float) -> CurrentMembership:
        """Return the cluster's members, read linearizably. Raises NoQuorum, NotReady."""
        found = await self._show(deadline)
        history = self._member.machine.tallies[EVENTS_RESUMED]
        return CurrentMembership(found.cluster, found.cluster_id, found.items, history)

    async def _show(self, deadline: float) -> Membership:
        await self._member.consensus.read_barrier(deadline)
        return self._view()

    async def join(self, newcomer: Join, who: Identity, deadline: float) -> Joined:
        """Add a member, unless it has already joined, and return the member list and the cluster secrets.

        Joining consumes one use of a limited token. Raises InvalidInput, LimitReached, Denied (the token is
        used up), Conflict (the name is taken, or the id was removed), Unavailable.
        """
        standing = Standing.LEARNER if newcomer.role == "learner" else Standing.JOINING
        add = Add(newcomer.id, newcomer.peer_address, standing)
        check(add)
        if not self._member.config.tls:
            _require_loopback(newcomer)
        await self._require_capacity(newcomer.id, deadline)
        if who.token:
            await self._member.submit_own(Use(who.token, newcomer.id), deadline)
        await self._announce(newcomer, deadline)
        await self._change(add, deadline)
        found = await self._show(deadline)
        secret = "\n".join(each.hex() for each in self._member.credentials.secrets)
        encryption = self._member.encryption
        # Before its feature level, the state knows nothing about a member that runs no tasks.
        is_encrypted = encryption.is_required or ENCRYPTED in self._member.load()
        is_encrypted = is_encrypted or bool(encryption.encrypted_ids())
        return Joined(found.cluster, found.cluster_id, found.items, secret, is_encrypted)

    async def promote(self, request: Promote, _who: Identity, deadline: float) -> Changed:
        """Promote a learner to a voter. Raises NotFound, Conflict, Unavailable."""
        found = await self._find(request.target, deadline)
        if found.role == "voter":
            return _change_response(found, "voter", changed=False)
        if found.role == "none":
            raise Conflict(f"{found.name} does not belong to the cluster; it has to join first")
        await self._change(configuration.Promote(found.id), deadline)
        return _change_response(found, "voter", changed=True)

    async def remove(self, request: Remove, _who: Identity, deadline: float) -> Changed:
        """Remove a member permanently, transferring leadership first if it is the leader.

        Raises NotFound, Conflict, Moving (its files are not all replicated elsewhere yet), Unavailable.
        """
        found = await self._find(request.target, deadline)
        if found.role != "none":
            if not request.force:
                await self._require_no_volumes(found, deadline)
                await self._check_fault_tolerance(found, deadline)
                await drain_store(self._member, found.id, found.name, deadline, resume=request.resume is True)
                await self._require_no_volumes(found, deadline)  # One may have been placed meanwhile.
            await self._transfer_leadership(found, deadline)
            status = self._member.consensus.status()
            if found.role == "voter" and found.id not in {status.member_id, *status.connected}:
                self._member.roster.expect_replacement()
            await self._change(configuration.Remove(found.id), deadline)
        is_known = found.id in self._member.roster.all_records()
        if is_known:
            await self._delete_record(found.id, deadline)
        return _change_response(found, "none", changed=found.role != "none" or is_known)

    async def cancel_removal(self, request: CancelRemoval, _who: Identity, deadline: float) -> Changed:
        """Keep a member that is leaving. Raises NotFound, Conflict (it is removed already), Unavailable."""
        found = await self._find(request.target, deadline)
        if found.role == "none":
            raise Conflict(f"{found.name} is not a member, so it is too late to cancel; {REJOIN_ADVICE}")
        changed = await cancel_drain(self._member, found.id, deadline)
        return _change_response(found, found.role, changed=changed)

    # Steps of a membership change.

    async def _require_capacity(self, newcomer_id: str, deadline: float) -> None:
        """Reject a removed id, and a member beyond the maximum, before the new name is reserved."""
        await self._member.consensus.read_barrier(deadline)
        status = self._member.consensus.status()
        member_ids = (*status.voters, *status.learners)
        if newcomer_id in status.removed:
            raise Conflict(
                f"the id {newcomer_id} was removed, and ids are never reused; join again with a new one "
                "(the CLI generates it when you repeat the command)"
            )
        if newcomer_id not in member_ids and len(member_ids) >= MAX_PEERS:
            raise LimitReached(f"the cluster has {len(member_ids)} members already; remove one first")

    async def _announce(self, newcomer: Join, deadline: float) -> None:
        """Record a joining member's name and addresses, releasing the name from a removed member."""
        announced = members.Announce(
            id=newcomer.id,
            name=newcomer.name,
            endpoint=newcomer.endpoint,
            peer_address=newcomer.peer_address,
        )
        announced.validate()
        try:
            owner = await self._member.query_one(MEMBER, members.Get(name=newcomer.name), deadline)
        except NotFound:
            owner = None
        if owner is not None:
            if msgspec.structs.asdict(announced).items() <= msgspec.structs.asdict(owner).items():
                return
            if owner.id in self._member.consensus.status().removed:
                await self._member.submit_own(members.Forget(owner.id), deadline)
        await self._member.submit_own(announced, deadline)

    async def _change(self, change: Change, deadline: float) -> None:
        """Commit a configuration change, waiting for any that is in progress."""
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

    async def _transfer_leadership(self, found: Known, deadline: float) -> None:
        """Move leadership away from a member before its removal. Raises Conflict if it is the last voter."""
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
                rest_s = TRANSFER_PAUSE_S if isinstance(error, Busy) else RETRY_S
                if deadline - time.monotonic() < rest_s:
                    raise
                await asyncio.sleep(rest_s)
            # After a successful transfer, this member may not know the new leader yet; wait before
            # rechecking.
            await asyncio.sleep(RETRY_S)

    async def _delete_record(self, member_id: str, deadline: float) -> None:
        try:
            await self._member.submit_own(members.Forget(member_id), deadline)
        except Unavailable:
            # The member is already out of the Raft configuration; the leader will delete its record later.
            return

    async def _require_no_volumes(self, found: Known, deadline: float) -> None:
        volumes: Volumes = await self._member.query_one(MEMBER, ListVolumes(), deadline)
        require_no_volumes(found.name, volumes.items)

    async def _check_fault_tolerance(self, found: Known, deadline: float) -> None:
        """Raise Conflict if a removal would lose the quorum, or leave no fault tolerance.

        That can happen when a healthy voter is removed while others are down.
        """
        while self._is_quorum_at_stake(found.id) and deadline - time.monotonic() > RESPOND_S:  # noqa: ASYNC110
            await asyncio.sleep(RETRY_S)  # A member may only be restarting.
        voters = self._member.consensus.status().voters
        poll = await self._member.monitor.poll(proof_timeout_s(deadline))
        unresponsive = [voter for voter in voters if voter != found.id and voter not in poll.reports]
        left = len(voters) - 1
        spare = left - len(unresponsive) - (left // 2 + 1)
        names = " and ".join(sorted(map(self._member.roster.name_of, unresponsive)))
        if self._is_quorum_at_stake(found.id):  # Its files could never be moved.
            raise Conflict(
                f"the cluster would lose its quorum, as {names} cannot be reached; bring members back first, "
                "or see the disaster recovery guide"
            )
        if found.id in voters and found.id in poll.connected and unresponsive and spare <= 0:
            raise Conflict(
                f"without {found.name} no other member could fail, as {names} cannot be reached; bring it "
                "back or remove it first, or add --force"
            )

    def _is_quorum_at_stake(self, member_id: str) -> bool:
        """Return whether the connected voters would be no quorum without this one."""
        status = self._member.consensus.status()
        offline = set(status.voters) - {*status.connected, status.member_id, member_id}
        return member_id in status.voters and bool(offline) and 2 * len(offline) >= len(status.voters) - 1

    # Lookups.

    async def _find(self, target: str, deadline: float) -> Known:
        """Find a member by name or id, including removed members. Raises NotFound, Unavailable."""
        items = (await self._show(deadline)).items
        for known in (*(item for item in items if item.id == target), *items):
            if target in {known.id, known.name}:
                return known
        removed: members.RemovedMembers = await self._member.query_one(
            MEMBER, members.ListRemoved(), deadline
        )
        for gone in removed.items:
            if target in {gone.id, gone.name}:
                return _non_member(gone.id, gone.name)
        if target in self._member.consensus.status().removed:
            return _non_member(target, target)
        raise NotFound(f"no member is called {target!r}; `raftos node ls` lists them")

    def _view(self) -> Membership:
        """List the members of the Raft configuration and of the local state, by name."""
        status = self._member.consensus.status()
        records = self._member.roster.all_records()
        listed = dict.fromkeys((*status.voters, *status.learners, *records))
        items = [self._known(member_id, status, records) for member_id in listed]
        config = self._member.config
        return Membership(config.cluster, config.cluster_id, sorted(items, key=lambda item: item.name))

    def _known(self, member_id: str, status: Status, records: Mapping[str, Any]) -> Known:
        """Describe one member from its record, or else from the configuration file."""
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


def _role_of(member_id: str, status: Status) -> Role:
    if member_id in status.voters:
        return "voter"
    return "learner" if member_id in status.learners else "none"


def _non_member(member_id: str, name: str) -> Known:
    return Known(id=member_id, name=name or member_id, role="none", state=None, peer_address="", endpoint="")


def _change_response(found: Known, role: Role, *, changed: bool) -> Changed:
    return Changed(found.id, found.name, role, changed)


def _require_loopback(newcomer: Join) -> None:
    """Raise InvalidInput unless the joining member's peer address is on loopback."""
    try:
        is_local = is_loopback(newcomer.peer_address)
    except StartupError as error:
        raise InvalidInput(f"peer_address: {error.message}") from None
    if not is_local:
        raise InvalidInput(
            f"peer_address {newcomer.peer_address!r} is not a loopback address, and this cluster has no TLS; "
            "use 127.0.0.1, or set `tls` for all members"
        )
