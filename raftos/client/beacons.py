"""Soft state that clients announce for a moment: who is present, who is typing.

A beacon is shown under its name for its time to live, at most a minute, and is never in the log: announce
again before that to stay visible. Every member knows what was announced at any other a moment later.
"""

from __future__ import annotations

from collections.abc import Sequence

from raftos.client.blocking import Blocking, blocking
from raftos.client.core import Core
from raftos.rpc.beacons import ANNOUNCE, LIST, Announce, Beacon, ListTopic


class AsyncBeacons:
    """`client.beacons`: presence, typing and the like, shown for a moment."""

    def __init__(self, core: Core) -> None:
        self._core = core

    async def announce(self, topic: str, name: str, state: str = "", *, ttl_s: float = 10.0) -> None:
        """Show a state under a name for `ttl_s` seconds (0.001 to 60), instead of what the name had.

        Raises InvalidInput, TooLarge (a text is longer than 256 bytes), LimitReached.
        """
        await self._core.ask(ANNOUNCE, Announce(topic, name, state, round(ttl_s * 1000)))

    async def list(self, topic: str) -> Sequence[Beacon]:
        """The beacons of a topic now, by name, as the member asked knows it. Raises InvalidInput."""
        return (await self._core.ask(LIST, ListTopic(topic))).items


class BlockingBeacons(Blocking):
    """`client.beacons`: presence, typing and the like, shown for a moment."""

    announce = blocking(AsyncBeacons.announce)
    list = blocking(AsyncBeacons.list)
