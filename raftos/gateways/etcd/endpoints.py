"""Finds the URLs of the members' etcd listeners, which are not part of the replicated state.

Each member announces its URL in a beacon. Beacons take seconds to cross a new link, and reach only voters, so
a member also requests the URLs that it is missing.
"""

from __future__ import annotations

import asyncio
import time
from contextlib import suppress

from raftos.errors import RaftosError
from raftos.member.handlers.beacons import BEAT_S
from raftos.member.member import Member

TOPIC = "raftos/etcd"
BEACON_MS = 60_000
REQUEST = b"etcd-url"
REQUEST_S = 0.5
RETRY_S = 0.1
STARTUP_S = BEAT_S + 1
"""For this long, a list waits for links, and for the beacons of versions that reject `REQUEST`."""


class Endpoints:
    def __init__(self, member: Member, url: str) -> None:
        self.last_known: dict[str, str] = {}
        """URLs by member name, including those of members that are down."""
        self._member = member
        self._url = url
        self._started_s = time.monotonic()
        member.add_peer_handler(REQUEST, self._respond)

    def announce(self) -> None:
        """Announce this listener's URL to the other members. Call this at least once a minute."""
        self.last_known |= self._announced()
        self._member.beacons.announce(TOPIC, self._member.config.name, self._url, BEACON_MS)

    async def current(self, deadline: float) -> dict[str, str]:
        """Return the URLs by member name, within half of the time until the deadline."""
        urls: dict[str, str] = {}
        with suppress(TimeoutError):
            async with asyncio.timeout((deadline - time.monotonic()) / 2):
                while not await self._collect(urls) and time.monotonic() < self._started_s + STARTUP_S:  # noqa: ASYNC110 - links have no event
                    await asyncio.sleep(RETRY_S)
        self.last_known |= urls
        return urls

    async def _collect(self, urls: dict[str, str]) -> bool:
        """Add to `urls`, and return whether it has every member."""
        consensus = self._member.consensus
        names = {member_id: each.name for member_id, each in self._member.roster.records().items()}

        async def request(peer_id: str) -> None:
            with suppress(RaftosError, TimeoutError):  # It has no listener, is older, or is unresponsive.
                urls[names[peer_id]] = (await consensus.ask(peer_id, REQUEST, REQUEST_S)).decode()

        urls |= self._announced()
        status = consensus.status()
        missing = [each for each in status.connected if each in names and names[each] not in urls]
        await asyncio.gather(*map(request, missing))
        return all(names.get(each) in urls for each in (status.member_id, *status.voters, *status.learners))

    def _announced(self) -> dict[str, str]:
        announced = {each.name: each.state for each in self._member.beacons.listed(TOPIC)}
        return announced | {self._member.config.name: self._url}

    async def _respond(self, _peer_id: str, _body: bytes) -> bytes:
        return self._url.encode()
