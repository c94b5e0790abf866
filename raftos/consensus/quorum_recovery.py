"""Disaster recovery after a permanent loss of quorum: makes one member the only voter.

This is the only operation that can lose acknowledged writes, so it never runs automatically. Entries that the
lost majority committed without this member are lost, and every entry in this member's log becomes committed.
The other members are removed; one that comes back is notified and stops.

Recovery runs offline, on the data directory of a stopped member. The journal gets a new term and two entries:
a configuration with only this member, and a command that raises all revisions (`state/recovery.py`). If
interrupted before the sync, recovery must be repeated.

The new term is far beyond any that the other members can have reached. If they had had a leader in that term,
two different entries could share an index and term. That would break the Log Matching Property if they came
back just as this member starts.
"""

from __future__ import annotations

import time
from contextlib import closing
from pathlib import Path

import msgspec

from raftos.config import Config
from raftos.consensus.configuration import MAX_REMOVED, Configuration, Peer, decode, encode
from raftos.consensus.journal import Journal
from raftos.consensus.raft.guard import FIRST_INDEX, NO_OP, REGULAR
from raftos.consensus.startup import first_configuration, open_data, write_now
from raftos.errors import StartupError
from raftos.state.recovery import recovery_entry

TERMS_AHEAD = 1_000_000
"""How far quorum recovery raises the term, so that the lost members cannot have reached the new one.

At one election per second, they would need 11 days.
"""


class Recovered(msgspec.Struct, frozen=True):
    """The result of quorum recovery: the sole voter's log position, and the members that were removed."""

    index: int
    """The index of the last entry in the recovered log."""
    term: int
    applied_index: int
    """The last log index known to be committed before quorum recovery, which commits all later ones."""
    dropped: tuple[str, ...]
    """The ids of the members that recovery removed."""


def make_sole_voter(folder: Path, config: Config) -> Recovered:
    """Make the stopped member in `folder` the only member of its cluster. Raises StartupError."""
    opened = open_data(folder, config.cluster_id, config.member_id)
    with closing(opened.machine), closing(opened.snapshots), closing(opened.journal) as journal:
        current = decode(journal.mark.payload) if journal.mark else first_configuration(config)
        if config.member_id in current.removed:
            raise StartupError(
                f"this member ({config.member_id}) was removed from the cluster, and would stop at its "
                "start; recover the cluster from another member, or from a snapshot"
            )
        dropped = tuple(peer.id for peer in current.peers if peer.id != config.member_id)
        alone = Configuration(
            (Peer(config.member_id, config.peer_address),), (*current.removed, *dropped)[-MAX_REMOVED:]
        )
        _append(
            journal,
            config.member_id,
            encode(alone),
            bytes((REGULAR,)) + recovery_entry(time.time_ns() // 10**6),
        )
        return Recovered(journal.last_index, journal.term, opened.machine.applied_index, dropped)


def _append(journal: Journal, member_id: str, *commands: bytes) -> None:
    """Move to a far higher term, and durably append the commands in it."""
    if journal.last_index == 0:
        journal.append(bytes((NO_OP,)), FIRST_INDEX, 0)
    journal.set_hard_state(journal.term + TERMS_AHEAD, member_id)
    for command in commands:
        journal.append(command, journal.last_index + 1, journal.term)
    write_now(journal)
