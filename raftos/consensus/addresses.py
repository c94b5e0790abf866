"""Tracks the peers' addresses, and has the transport dial the members of the current configuration."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping

import structlog

from raftos.config import Config
from raftos.consensus.configuration import Configuration
from raftos.consensus.links.transport import Transport, check_peer
from raftos.consensus.raft.core import RaftCore
from raftos.errors import (
    StartupError,
)

REMOVAL_GRACE_S = 1.0
"""How long a removed member stays connected, so that it learns of its removal."""

log = structlog.get_logger("raftos.consensus")


class PeerAddresses:
    """The address book of peers. `known` maps member ids to their last registered addresses."""

    def __init__(self, config: Config, known: Mapping[str, str]) -> None:
        self._config = config
        self.known = {peer: address for peer, address in known.items() if _is_dialable(peer, address)}
        self.followed: Configuration | None = None
        """The configuration whose members the transport dials."""

    def initial(self, core: RaftCore) -> dict[str, str]:
        """Return the peers' addresses, preferring registered ones, then the log's, then the config file's."""
        peers = {voter.id: voter.peer_address for voter in self._config.voters}
        peers.update(_addresses_in(core.configuration))
        peers.update(self.known)
        needed = core.followers or peers.keys()
        return {
            peer: peers[peer] for peer in sorted(peers) if peer in needed and peer != self._config.member_id
        }

    def note(self, peer: str, address: str) -> None:
        """Record a peer's latest address, unless it is empty."""
        if address:
            self.known[peer] = address

    def follow(self, configuration: Configuration, transport: Transport, drop: Callable[[str], None]) -> None:
        """Dial the members that are new in a configuration, and disconnect the removed ones.

        `drop` is called with each removed member's id after a grace period.
        """
        before, self.followed = self.followed, configuration
        log.info("configuration", voters=configuration.voters, learners=configuration.learners)
        for peer, address in _addresses_in(configuration).items():
            if before is None or before.peer(peer) is None:
                transport.set_peer(peer, self.known.get(peer, address))
        for peer in configuration.removed:
            asyncio.get_running_loop().call_later(REMOVAL_GRACE_S, drop, peer)


def _addresses_in(configuration: Configuration) -> dict[str, str]:
    """Return the valid peer addresses in a configuration, by member id."""
    return {
        peer.id: peer.address
        for peer in configuration.peers
        if peer.address and _is_dialable(peer.id, peer.address)
    }


def _is_dialable(peer: str, address: str) -> bool:
    """Whether a peer's id and address are valid. Invalid ones are only logged, so startup continues."""
    try:
        check_peer(peer, address)
    except StartupError as error:
        log.warning("a member cannot be dialled; remove it, or have it register again", reason=error.message)
        return False
    return True
