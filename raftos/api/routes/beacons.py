"""`/v1/beacons`: short-lived client data, such as presence. It is not in the log, so needs no leader."""

from __future__ import annotations

import msgspec

from raftos.errors import InvalidInput
from raftos.member.member import Member
from raftos.rpc.base import Identity
from raftos.rpc.beacons import ANNOUNCE, CHAT_TOPICS, LIST, Announce, Announced, Beacon, Listed, ListTopic

RESERVED_PREFIX = "raftos/"
"""Prefix of the topics in which members publish their addresses.

Clients may not publish there, because etcd clients send their tokens to the published addresses.
"""


class BeaconService:
    def __init__(self, member: Member) -> None:
        self._member = member
        self.served = (LIST.by(self._list), ANNOUNCE.by(self._announce))

    async def _announce(self, request: Announce, who: Identity, _deadline: float) -> Announced:
        if request.topic.startswith(RESERVED_PREFIX):
            raise InvalidInput(
                f"topics that begin with {RESERVED_PREFIX} are reserved for members; choose another one"
            )
        name = who.name if who.role == "user" and request.topic.startswith(CHAT_TOPICS) else request.name
        self._member.beacons.announce(request.topic, name, request.state, request.ttl_ms)
        return Announced(request.topic, name)

    async def _list(self, request: ListTopic, _who: Identity, _deadline: float) -> Listed:
        return Listed(
            [self._with_member_name(beacon) for beacon in self._member.beacons.listed(request.topic)]
        )

    def _with_member_name(self, beacon: Beacon) -> Beacon:
        return msgspec.structs.replace(beacon, member=self._member.roster.name_of(beacon.member))
