"""An inquiry asks a member whether the dialler may use its id. It is a handshake and one reply.

Unlike a link, it replaces nothing and never reaches Raft. Any member of the cluster replies, whichever id the
dialler expected at that address.
"""

from __future__ import annotations

from typing import Protocol

import msgspec

from raftos.consensus.configuration import Address, MemberId
from raftos.consensus.links.handshake import About, ProcessClaim
from raftos.consensus.links.link import PeerLink


class Objection(msgspec.Struct, frozen=True):
    """Why a process may not use its id. It is final unless the previous holder may just have died."""

    reason: str
    is_final: bool = True
    is_outdated: bool = False


class Reply(msgspec.Struct, frozen=True):
    member_id: MemberId
    address: Address = ""
    boot: str = ""
    is_moving: bool = False
    objection: Objection | None = None
    abandoned: set[tuple[MemberId, Address]] = set()
    copies: set[Address] = set()
    """The addresses of the copies that this member has recently rejected."""


class Guard(Protocol):
    """Decides for a transport which processes it links with. `Takeover` implements it."""

    def claim(self) -> ProcessClaim: ...
    def avoids(self, member_id: str, address: str) -> bool: ...
    def admit(self, peer: str, about: About) -> bool: ...
    def reply(self, peer: str, about: About, claim: ProcessClaim) -> Reply: ...


class Inquiry:
    """The owner of the dialler's connection, which it closes after the reply."""

    def __init__(self) -> None:
        self.frame = b""

    def received(self, link: PeerLink, frames: list[bytes]) -> None:
        self.frame = frames[0]
        link.close("it has replied")

    def _ignore(self, link: PeerLink) -> None:
        """Ignore an event of the link, because the dialler waits for `PeerLink.ended`."""

    opened = established = receiving = lost = _ignore
