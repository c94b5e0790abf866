"""Notices that this host has another address, or that a peer's advertised endpoint does not work."""

from __future__ import annotations

import asyncio
from pathlib import Path

import structlog

from raftos.common.background import Step
from raftos.config import Config, is_loopback, split_address
from raftos.host.address import can_connect, follow_host, host_of
from raftos.host.home import Home
from raftos.host.ports import LOOPBACK
from raftos.member.health.alarms import NO_ENDPOINT
from raftos.member.member import Member
from raftos.rpc.cluster import Alarm
from raftos.security.tls import trusting

CONNECT_S = 3.0

_log = structlog.get_logger(__name__)


class OwnAddress:
    """Follows the address of this host. `config` has the address that this process advertises."""

    def __init__(self, file: Path, stored: Config) -> None:
        self._file = file
        self._stored = stored
        self.config = follow_host(file, stored)
        self.has_changed = asyncio.Event()
        """Set when the daemon must restart, to advertise another address."""

    def checks(self, member: Member, authority: str) -> dict[str, Step]:
        """Return the periodic address checks by name; none in a cluster on one host."""
        is_local = is_loopback(self.config.api_address)
        return (
            {} if is_local else {"address": self._check, "endpoints": EndpointCheck(member, authority).check}
        )

    async def is_outdated(self) -> bool:
        """Check the host's address now, and return whether the daemon must restart to advertise it."""
        await self._check()
        return self.has_changed.is_set()

    async def _check(self) -> None:
        """Set `has_changed` if the host no longer has the advertised address."""
        current = host_of(self.config)
        found = host_of(await asyncio.to_thread(follow_host, self._file, self._stored, current))
        if found != current and not self.has_changed.is_set():
            _log.warning("restarting, because this host has another address", before=current, now=found)
            self.has_changed.set()

    def note_move(self) -> None:
        """If this host has moved, add the loopback endpoint to its saved contexts.

        That keeps the CLI working, whichever members move before it is used again.
        """
        if (host := host_of(self.config)) != host_of(self._stored):
            _log.warning("this host has a new address", configured=host_of(self._stored), now=host)
            port = split_address(self.config.api_address)[1]
            Home(self._file.parent).add_to_contexts([f"https://{LOOPBACK}:{port}"])


class EndpointCheck:
    """Warns of connected peers whose API endpoint cannot be reached.

    Raft hides a wrong address, because either side can open a link. Files and clients need it.
    """

    def __init__(self, member: Member, authority: str) -> None:
        self._member = member
        self._tls = trusting(authority)
        self._failures: dict[tuple[str, str], int] = {}
        member.add_warning_source(self.warnings)

    async def check(self) -> None:
        """Try the API endpoint of each connected peer, and count the consecutive failures."""
        records = self._member.roster.records()
        linked = self._member.consensus.status().connected
        peers = [(each.name, each.endpoint) for each in records.values() if each.id in linked]
        reached = await asyncio.gather(*(can_connect(url, CONNECT_S, self._tls) for _, url in peers))
        failed = (peer for peer, is_reached in zip(peers, reached, strict=True) if not is_reached)
        self._failures = {peer: self._failures.get(peer, 0) + 1 for peer in failed}

    def warnings(self) -> list[Alarm]:
        own = self._member.config.name
        remedy = "check the firewall, or restart it with `raftos start --advertise HOST`"
        return [
            Alarm(NO_ENDPOINT, f"{own} cannot connect to {url}, so file transfers can fail; {remedy}", name)
            for (name, url), count in self._failures.items()
            if count > 1  # A peer that has just moved has a link before it registers its address.
        ]
