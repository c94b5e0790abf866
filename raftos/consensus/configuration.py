"""The Raft configuration: the cluster's members, stored as a log entry that takes effect when appended.

Every change appends the complete new configuration, so the current one is simply the latest in the log (Raft
section 6; thesis section 4.1). Truncation restores the previous one, restarts and snapshots preserve it, and
no change is ever applied twice.

| standing  | votes | receives the log | becomes                                       |
|-----------|-------|------------------|-----------------------------------------------|
| `joining` | no    | yes              | `voter` automatically, once it has caught up  |
| `learner` | no    | yes              | `voter` when an operator promotes it          |
| `voter`   | yes   | yes              |                                               |
| removed   | no    | no               | nothing: ids are generated and never reused   |

Each change affects one member, and only one is in flight, so the quorums of consecutive configurations always
overlap. The ids of removed members are retained, so that they can be notified and cannot rejoin.
"""

from __future__ import annotations

from collections.abc import Iterable
from enum import StrEnum
from typing import Annotated

import msgspec

from raftos.errors import REJOIN_ADVICE, Conflict, InvalidInput, LimitReached, NotFound, StartupError

CONFIGURATION = 16
"""The first byte of a log entry's payload if that entry holds a Raft configuration.

The journal recognizes such entries by the same value, `journal.records.MARK`.
"""

MAX_ID_LENGTH = 64
MAX_ADDRESS_LENGTH = 256
MemberId = Annotated[str, msgspec.Meta(max_length=MAX_ID_LENGTH, pattern=r"\A[!-~]+\Z")]
Address = Annotated[str, msgspec.Meta(max_length=MAX_ADDRESS_LENGTH, pattern=r"\A(?:[!-~]+:[0-9]{1,5})?\Z")]

MAX_PEERS = 100
MAX_REMOVED = 1_000
"""How many of the most recently removed member ids a configuration retains."""


def check_member_id(member_id: str) -> None:
    """Raise StartupError unless the id is 1 to MAX_ID_LENGTH visible ASCII characters."""
    try:
        msgspec.convert(member_id, MemberId)
    except msgspec.ValidationError as error:
        raise StartupError(
            f"member id {member_id[:80]!r} is not 1 to {MAX_ID_LENGTH} visible ASCII characters; choose one"
        ) from error


def check_port(address: str) -> None:
    """Raise ValueError if the address has a port outside 1 to 65535. An address without a port passes."""
    port = address.rpartition(":")[2]
    if port.isdigit() and not 0 < int(port) <= 65535:
        raise ValueError("a port is a number from 1 to 65535")


def check_address(address: str) -> None:
    """Raise StartupError unless the address is a valid host:port or empty, which means unknown."""
    try:
        check_port(msgspec.convert(address, Address))
    except ValueError as error:  # Includes msgspec.ValidationError.
        raise StartupError(
            f"address {address[:80]!r} is not host:port, in at most {MAX_ADDRESS_LENGTH} visible ASCII "
            "characters and with a port from 1 to 65535; write it like 127.0.0.1:4001"
        ) from error


class Standing(StrEnum):
    VOTER = "voter"
    JOINING = "joining"
    LEARNER = "learner"


class Peer(msgspec.Struct, frozen=True, array_like=True):
    """One member of a configuration: its generated id, and its host:port at the time it joined."""

    id: str
    address: str
    standing: Standing = Standing.VOTER


class Configuration(msgspec.Struct, frozen=True, array_like=True):
    """All members, ordered by id, and the ids that were removed, oldest first."""

    peers: tuple[Peer, ...]
    removed: tuple[str, ...] = ()

    @classmethod
    def of(cls, voters: Iterable[str]) -> Configuration:
        """Build a configuration with these ids as voters and no addresses."""
        return cls(tuple(Peer(voter, "") for voter in sorted(voters)))

    @property
    def voters(self) -> tuple[str, ...]:
        return tuple(peer.id for peer in self.peers if peer.standing == Standing.VOTER)

    @property
    def learners(self) -> tuple[str, ...]:
        """The ids of the non-voting members, including those that await automatic promotion."""
        return tuple(peer.id for peer in self.peers if peer.standing != Standing.VOTER)

    @property
    def joining(self) -> tuple[str, ...]:
        """The ids of the learners that are promoted automatically once they have caught up."""
        return tuple(peer.id for peer in self.peers if peer.standing == Standing.JOINING)

    def peer(self, peer_id: str) -> Peer | None:
        return next((peer for peer in self.peers if peer.id == peer_id), None)


class Add(msgspec.Struct, frozen=True, array_like=True, tag="add"):
    """Add a member, as a permanent learner or as one that is promoted once it has caught up."""

    id: str
    address: str
    standing: Standing


class Promote(msgspec.Struct, frozen=True, array_like=True, tag="promote"):
    """Promote a learner to voter."""

    id: str


class Remove(msgspec.Struct, frozen=True, array_like=True, tag="remove"):
    """Remove a member permanently."""

    id: str


Change = Add | Promote | Remove


def apply_change(current: Configuration, change: Change) -> Configuration:
    """Return the configuration after `change`. Idempotent: a change that is already made has no effect.

    Raises NotFound, Conflict, InvalidInput or LimitReached.
    """
    match change:
        case Add():
            return _add(current, change)
        case Promote(id=peer_id):
            peer = _require_peer(current, peer_id)
            return _with_peer(current, Peer(peer.id, peer.address, Standing.VOTER))
        case Remove(id=peer_id):
            return _remove(current, peer_id)


def _add(current: Configuration, add: Add) -> Configuration:
    if add.standing == Standing.VOTER:
        raise InvalidInput("a new member joins as a learner, or as one that votes once it has caught up")
    if add.id in current.removed:
        raise Conflict(f"member {add.id} was removed; {REJOIN_ADVICE}")
    if current.peer(add.id) is not None:
        return current
    check(add)
    if len(current.peers) >= MAX_PEERS:
        raise LimitReached(f"the cluster has {MAX_PEERS} members already; remove one first")
    return _with_peer(current, Peer(add.id, add.address, add.standing))


def check(add: Add) -> None:
    """Raise InvalidInput if the new member's id or address is one that peers could not connect to."""
    try:
        check_member_id(add.id)
        check_address(add.address)
    except StartupError as error:
        raise InvalidInput(error.message) from None


def _with_peer(current: Configuration, peer: Peer) -> Configuration:
    """Return the configuration with `peer` added, or in place of the member with its id."""
    others = [other for other in current.peers if other.id != peer.id]
    return Configuration(tuple(sorted([*others, peer], key=lambda each: each.id)), current.removed)


def _remove(current: Configuration, peer_id: str) -> Configuration:
    if peer_id in current.removed:
        return current
    _require_peer(current, peer_id)
    if current.voters == (peer_id,):
        raise Conflict("the last voter cannot be removed; `raftos dev stop --purge` deletes a whole cluster")
    left = tuple(peer for peer in current.peers if peer.id != peer_id)
    return Configuration(left, (*current.removed, peer_id)[-MAX_REMOVED:])


def _require_peer(current: Configuration, peer_id: str) -> Peer:
    peer = current.peer(peer_id)
    if peer is None:
        raise NotFound(f"no member has the id {peer_id}; `raftos node ls` lists them")
    return peer


_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(Configuration)


def encode(configuration: Configuration) -> bytes:
    """Encode a configuration as a log command, prefixed with the byte `CONFIGURATION`."""
    return bytes((CONFIGURATION,)) + _encoder.encode(configuration)


def decode(command: bytes) -> Configuration:
    """Decode the configuration in a log command. Raises one of UNDECODABLE if it is unreadable."""
    return _decoder.decode(command[1:])
