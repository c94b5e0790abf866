"""Decides from its peers' replies whether a process may act as its member.

These are rules 3 to 5 of docs/decisions/consensus.md, whose names the conditions have. Nothing here does I/O
or reads a clock: `takeover.py` makes the inquiries and carries out the decisions.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Literal

import msgspec

from raftos.consensus.links.inquiry import Reply

GRACE_S = 5.0
"""How long a member at a new address waits for all of its peers."""

Replies = Mapping[str, Reply]
"""The replies of other processes, by the address that was dialled."""


class Mover(msgspec.Struct, frozen=True):
    """A member that has started at a new address. `peers` and `voters` are ids, and the rest addresses."""

    id: str
    former: str
    peers: set[str]
    voters: set[str]
    seeds: set[str] = set()
    new_seeds: set[str] = set()
    """The seeds that are neither this member's address nor a configured voter's."""
    is_address_outdated: bool = False
    """Whether the daemon is about to restart, to advertise yet another address."""


class Decision(msgspec.Struct, frozen=True):
    action: Literal["wait", "move", "run apart", "stop"]
    reason: str


def proof_of_copy(member_id: str, replies: Replies, *, has_links: bool) -> str | None:
    """Return why this process must stop, as a phrase that follows the member's name."""
    for address, reply in replies.items():
        if reply.member_id == member_id and not reply.is_moving:
            return f"is already running at {address}"
        objection = reply.objection
        if objection and (objection.is_outdated or (objection.is_final and not has_links)):
            return objection.reason
    return None


def decide(mover: Mover, replies: Replies, waited_s: float) -> Decision:
    """Decide from the peers' replies whether a member may take part at its new address."""
    if proof := proof_of_copy(mover.id, replies, has_links=False):
        return Decision("stop", proof)
    if reason := _reason_to_wait(mover, replies, waited_s):
        return Decision("wait", reason)
    is_apart = (each.is_moving or (mover.id, mover.former) in each.abandoned for each in replies.values())
    if replies and all(is_apart):
        return Decision("run apart", "only moved members respond")
    return Decision("move", "no peer objects")


def _reason_to_wait(mover: Mover, replies: Replies, waited_s: float) -> str | None:
    """Return why a moved member cannot decide yet, or None."""
    if mover.is_address_outdated:
        return "this host has another address by now"
    for reply in replies.values():
        if reply.objection:
            return f"a peer reports that this member {reply.objection.reason}"
    if evidence := _two_clusters(mover, replies):
        return f"both originals and copies respond: {evidence}"
    found = {reply.member_id for reply in replies.values()}
    if not (missing := ", ".join(sorted(mover.peers - found))):
        return None
    has_witness = any(not reply.is_moving for reply in replies.values())
    has_majority = 2 * len({mover.id, *found} & mover.voters) > len(mover.voters)
    if not (has_witness or has_majority):
        return f"no response from {missing}; if all members have moved, start with --seeds"
    return f"no response from {missing} yet" if waited_s < GRACE_S else None


def _two_clusters(mover: Mover, replies: Replies) -> str | None:
    """Return the evidence that this member was copied together with others, and that their originals run."""
    abandoned = {pair for reply in replies.values() for pair in reply.abandoned}
    boots = {reply.member_id: reply.boot for reply in replies.values()}
    for address, reply in replies.items():
        if reply.boot != boots[reply.member_id]:
            return f"two processes have the id {reply.member_id}"
        if address in mover.seeds:
            continue
        # A member's old address may still lead to it, as after a change from addresses to names.
        has_moved = reply.is_moving or (reply.member_id, address) in reply.abandoned
        if (reply.member_id, address) in abandoned and not has_moved:
            return f"a member runs at the abandoned address {address}"
        if reply.copies & mover.new_seeds:
            return f"the member at {address} has rejected a seed as a copy"
    return None
