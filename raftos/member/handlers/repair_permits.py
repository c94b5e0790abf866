"""`cluster.repair`: the leader lets one damaged member at a time repair itself.

A rebuild takes the member offline, so the other voters must be able to commit without it, and to serve
its files (`maintenance.blockers`). A rejoin also replaces its data by theirs, so they must be a healthy
majority, and none of them a copy. A new leader does not know the last permit, but a member in repair does not
count as a voter either way.
"""

from __future__ import annotations

import time
from collections.abc import Mapping
from typing import NamedTuple

import msgspec

from raftos.common.progress import StallTimer
from raftos.consensus.base import Role
from raftos.errors import Busy, Conflict, NoQuorum, NotFound
from raftos.member.health.monitor import PROOF_TIMEOUT_S
from raftos.member.health.reports import Report, compare_states
from raftos.member.member import Member
from raftos.rpc.base import Identity
from raftos.rpc.cluster import APPLY_LAG_ENTRIES, LINK, REPAIR, REPLICAS, RepairPermit, RequestRepair

REQUEST = b"repair"
REQUEST_TIMEOUT_S = 5.0
PERMIT_S = 600.0
"""A repair that has shown no progress for this long no longer holds up the others."""
OFFLINE_BYTES_PER_S = 2 * 2**20
"""A member reports nothing while it extracts its snapshot, so it also gets the time for that at this rate."""


class _Permit(NamedTuple):
    name: str
    request: RequestRepair
    timer: StallTimer


async def request_permit(member: Member, request: RequestRepair) -> RepairPermit:
    """Request the leader's permit to repair a member.

    Raises Busy, Conflict, NotFound, Unavailable.
    """
    leader_id = member.roster.leader().id
    body = msgspec.msgpack.encode(request)
    if leader_id == member.config.member_id:
        response = await member.peer_handlers[REQUEST](leader_id, body)
    else:
        response = await member.consensus.ask(leader_id, b"%s %s" % (REQUEST, body), REQUEST_TIMEOUT_S)
    return msgspec.msgpack.decode(response, type=RepairPermit)


class RepairPermits:
    """Grants permits on the leader, and forwards requests for them on other members."""

    def __init__(self, member: Member) -> None:
        self._member = member
        self._permit: _Permit | None = None
        self.served = (REPAIR.by(self._forward),)
        member.add_peer_handler(REQUEST, self._grant)

    async def _forward(self, request: RequestRepair, _who: Identity, _deadline: float) -> RepairPermit:
        return await request_permit(self._member, request)

    async def _grant(self, _peer_id: str, content: bytes) -> bytes:
        """Grant a repair permit if the cluster can do without the member. Raises Busy, Conflict, NotFound."""
        member = self._member
        request = msgspec.msgpack.decode(content, type=RequestRepair)
        index = await member.consensus.read_barrier(time.monotonic() + REQUEST_TIMEOUT_S)
        poll = await member.monitor.poll(PROOF_TIMEOUT_S)
        reports = poll.reports
        status = member.consensus.status()
        if status.role != Role.LEADER:
            raise NoQuorum("the leader has changed; try again")
        if request.id not in member.monitor.member_ids():
            raise NotFound("it is not a member of this cluster")
        if poll.late:
            raise Busy(f"it waits for a report from {poll.names_of(poll.late)}")
        if request.rejoins and (own := reports.get(request.id)) and not (own.lost or own.journal_damage):
            raise Conflict("a healthy member has its id, so this directory may be a copy of that member's")
        others = {each: report for each, report in reports.items() if each != request.id}
        healthy = _healthy(reports, status.voters, index) - {request.id}
        name = member.roster.name_of(request.id)
        if busy := self._in_repair(healthy - set(status.joining), name, reports):
            raise Busy(f"{busy} is being repaired first")
        if joining := [each for each in status.joining if each in others and not others[each].lost]:
            raise Busy(f"{member.roster.name_of(min(joining))} is still joining")
        storing = {
            each for each, report in others.items() if report.synced_index >= index - APPLY_LAG_ENTRIES
        }
        sources = {each for each in healthy if reports[each].is_independent}
        count = len((sources if request.rejoins else storing).intersection(status.voters))
        if 2 * count <= len(status.voters):
            copies = ", ".join(
                sorted(map(member.roster.name_of, healthy - sources if request.rejoins else ()))
            )
            raise Conflict(
                f"it needs a healthy majority, and has {count} of {len(status.voters)} voters beside it"
                + (copies and f"; the state of {copies} is unverified, and does not count")
            )
        # A member that is not running stops nothing, and damaged members must not wait for each other.
        names = set(map(member.roster.name_of, healthy)) if request.id in reports else ()
        kinds = (REPLICAS,) if 2 * (count - 1) > len(status.voters) else (REPLICAS, LINK)
        blockers = member.monitor.temporary_blockers(poll)
        if first := next((each for each in blockers if each.kind in kinds and each.node in names), None):
            raise Busy(f"it waits for {first.node}: {first.message}")
        space = member.machine.space.latest
        offline_s = space.live_bytes / OFFLINE_BYTES_PER_S if space else 0.0
        self._permit = _Permit(name, request, StallTimer(PERMIT_S + offline_s))
        votes = request.id in (*status.voters, *status.joining)
        return msgspec.msgpack.encode(RepairPermit("voter" if votes else "learner"))

    def _in_repair(self, healthy: set[str], but: str, reports: Mapping[str, Report]) -> str | None:
        """Return the name of the member, other than `but`, whose repair is in progress, or None."""
        permit = self._permit
        if permit is None or permit.name == but:
            return None
        report = reports.get(permit.request.id)
        is_replaying = report is not None and report.applied_index < report.commit_index - APPLY_LAG_ENTRIES
        if permit.timer.has_expired(report.applied_index if report and is_replaying else None):
            self._permit = None
            return None
        repaired = healthy - {permit.request.id} if permit.request.rejoins else healthy
        return None if permit.name in map(self._member.roster.name_of, repaired) else permit.name


def _healthy(reports: Mapping[str, Report], voters: tuple[str, ...], index: int) -> set[str]:
    """Return the ids of the members whose state is intact, undisputed, and close to `index`."""
    comparison = compare_states(reports, voters)
    return {
        each
        for each, report in reports.items()
        if not (
            report.lost or report.journal_damage or each in comparison.wrong or each in comparison.suspects
        )
        and report.applied_index >= index - APPLY_LAG_ENTRIES
    }
