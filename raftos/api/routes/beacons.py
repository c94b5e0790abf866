"""`/v1/beacons`: what clients say of themselves for a moment. Soft state: answered without a leader too."""

from __future__ import annotations

import msgspec

from raftos.errors import InvalidInput
from raftos.member.member import Member
from raftos.rpc.base import Identity
from raftos.rpc.beacons import ANNOUNCE, CHAT_TOPICS, LIST, Announce, Announced, Beacon, Listed, ListTopic

OWN = "raftos/"
"""Topics by which members tell where they are. Clients of etcd's API go there, with their tokens."""


class BeaconService:
    def __init__(self, member: Member) -> None:
        self._member = member
        self.served = (LIST.by(self._list), ANNOUNCE.by(self._announce))

    async def _announce(self, wanted: Announce, who: Identity, _deadline: float) -> Announced:
        if wanted.topic.startswith(OWN):
            raise InvalidInput(f"topics that begin with {OWN} are reserved for members; choose another one")
        name = who.name if who.role == "user" and wanted.topic.startswith(CHAT_TOPICS) else wanted.name
        self._member.beacons.announce(wanted.topic, name, wanted.state, wanted.ttl_ms)
        return Announced(wanted.topic, name)

    async def _list(self, wanted: ListTopic, _who: Identity, _deadline: float) -> Listed:
        return Listed([self._named(beacon) for beacon in self._member.beacons.listed(wanted.topic)])

    def _named(self, beacon: Beacon) -> Beacon:
        return msgspec.structs.replace(beacon, member=self._member.roster.name_of(beacon.member))
