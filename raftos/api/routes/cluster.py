"""Handlers of the status and leadership RPCs in `rpc/cluster.py`.

The membership RPCs are handled in `member/handlers/membership.py`.
"""

from __future__ import annotations

from collections import Counter

import msgspec

from raftos.member.member import Member
from raftos.member.rotation.progress import RotationProgress
from raftos.rpc.base import Identity
from raftos.rpc.cluster import (
    BUSIEST,
    LEADER,
    SEED,
    STATUS,
    TRANSFER,
    Busiest,
    Founder,
    Leader,
    PrincipalLoad,
    Seed,
    ShowBusiest,
    ShowLeader,
    ShowSeed,
    ShowStatus,
    Status,
    Transfer,
    Transferred,
)


class ClusterService:
    def __init__(self, member: Member) -> None:
        self._member = member
        self._rotation = RotationProgress(member)
        self._rotation.serve_peers()
        self.served = (
            STATUS.by(self._status),
            LEADER.by(self._leader),
            TRANSFER.by(self._transfer),
            BUSIEST.by(self._busiest),
            SEED.by(self._seed),
        )

    async def _status(self, _: ShowStatus, who: Identity, _deadline: float) -> Status:
        if who.role == "agent":  # Every agent polls this, only to find the members.
            return await self._member.status(is_complete=False)
        status = await self._member.status()
        warnings = [*status.warnings, *self._member.notices(who), *await self._rotation.warnings(who)]
        return msgspec.structs.replace(status, warnings=warnings)

    async def _busiest(self, _: ShowBusiest, _who: Identity, _deadline: float) -> Busiest:
        """Return the busiest principals, with their request rates summed over all members."""
        rates: Counter[str] = Counter()
        for report in (await self._member.reports()).values():
            rates.update(report.busiest)
        return Busiest([PrincipalLoad(principal, round(rate, 1)) for principal, rate in rates.most_common()])

    async def _leader(self, _: ShowLeader, _who: Identity, _deadline: float) -> Leader:
        return self._member.roster.leader()

    async def _transfer(self, request: Transfer, _who: Identity, deadline: float) -> Transferred:
        return Transferred(await self._member.roster.transfer(request.target, deadline))

    async def _seed(self, _: ShowSeed, _who: Identity, _deadline: float) -> Seed:
        """Describe this member and its cluster to a host that is bootstrapping."""
        config = self._member.config
        # Leave removed members out of the initial member list, so that a host that was removed before its
        # first start joins as a new member.
        removed = self._member.consensus.status().removed
        founders = () if config.joined else config.voters
        return Seed(
            state="member",
            id=config.member_id,
            name=config.name,
            peer_address=config.effective_peer_address,
            endpoint=self._member.endpoint,
            cluster=config.cluster,
            cluster_id=config.cluster_id,
            founders=tuple(
                Founder(each.id, each.name, each.peer_address, each.endpoint)
                for each in founders
                if each.id not in removed
            ),
        )
