"""Short-lived client state, such as presence and typing indicators.

A beacon is visible until its TTL (at most a minute) expires; announce it again to keep it visible. Beacons
propagate to all members asynchronously and are not written to the log.
"""

from __future__ import annotations

from collections.abc import Sequence

from raftos.client.arguments import Duration, normalized, seconds
from raftos.client.blocking import Blocking, blocking
from raftos.client.core import Core
from raftos.rpc.beacons import ANNOUNCE, LIST, Announce, Beacon, ListTopic


@normalized
class AsyncBeacons:
    """`client.beacons`: short-lived state, such as presence and typing indicators."""

    def __init__(self, core: Core) -> None:
        self._core = core

    async def announce(self, topic: str, name: str, state: str = "", *, ttl_s: Duration = 10.0) -> None:
        """Publish short-lived state, such as presence, under a topic for `ttl_s` seconds (0.001 to 60).

        Raises InvalidInput, TooLarge (a text is longer than 256 bytes), LimitReached.
        """
        await self._core.ask(ANNOUNCE, Announce(topic, name, state, round(seconds("ttl_s", ttl_s) * 1000)))

    async def list(self, topic: str) -> Sequence[Beacon]:
        """List a topic's beacons (short-lived states) by name, as one member sees them.

        Raises InvalidInput.
        """
        return (await self._core.ask(LIST, ListTopic(topic))).items


class BlockingBeacons(Blocking):
    """`client.beacons`: short-lived state, such as presence and typing indicators."""

    announce = blocking(AsyncBeacons.announce)
    list = blocking(AsyncBeacons.list)
