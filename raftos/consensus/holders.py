"""Records which process holds each member id, and decides whether another process may use that id.

These are rules 1 and 2 of docs/decisions/consensus.md. A member can start without the file.
"""

from __future__ import annotations

import asyncio
import threading
import time
from pathlib import Path

import msgspec
import structlog

from raftos.common.durable import write_file
from raftos.consensus.configuration import Address, MemberId
from raftos.consensus.journal import Journal
from raftos.consensus.links.handshake import About, Position
from raftos.consensus.links.inquiry import Objection
from raftos.consensus.raft.messages import Acknowledged, Append, Message, VoteGranted
from raftos.errors import UNDECODABLE

RESERVED_S = 4.0
RIVAL_S = 6.0
"""A link that outlasts a second process's attempts for this long does not belong to a dead process."""
MAX_ATTEMPT_GAP_S = 2.0
"""The most that the time between two attempts counts, since this member may have been paused."""
REMEMBER_COPY_S = 600.0
"""Twice the longest pause of Kubernetes before it restarts a container."""

log = structlog.get_logger("raftos.consensus")


class Holder(msgspec.Struct):
    address: Address
    boot: str = ""
    position: Position = (0, 0)


class HoldersFile(msgspec.Struct):
    """The content of `holders.json`. The member's own entry has the address at which it last took part."""

    holders: dict[MemberId, Holder] = {}
    abandoned: set[tuple[MemberId, Address]] = set()
    """The addresses from before the whole cluster moved or was copied. The originals may run there."""


def read_holders(data: Path) -> HoldersFile:
    """Read `holders.json` from a data directory. A missing or unreadable file counts as empty."""
    try:
        return msgspec.json.decode((data / "holders.json").read_bytes(), type=HoldersFile)
    except FileNotFoundError:
        return HoldersFile()
    except (OSError, *UNDECODABLE) as error:
        log.warning("holders.json is unreadable, and will be replaced", reason=str(error))
        return HoldersFile()


def boot_of(about: About) -> str:
    """Identify a process by its claim, or else by its address."""
    return about.claim.boot if about.claim else about.address


class Holders:
    def __init__(self, data: Path, journal: Journal) -> None:
        self._data = data
        self._journal = journal
        stored = read_holders(data)
        self.known = stored.holders
        self.abandoned = stored.abandoned
        self._saved = b""
        self._writing = threading.Lock()  # The thread of a cancelled save may still be running.
        self._reserved: dict[str, tuple[About, float]] = {}
        self._rivals: dict[tuple[str, str], tuple[str, float, float]] = {}
        """By id and address: a waiting process's boot id, its last attempt, and how long it has waited."""
        self._copies: dict[tuple[str, str], float] = {}

    def position(self) -> Position:
        """Return this member's durable position: its term, and how far its log reaches in that term."""
        log = self._journal
        term = self._journal.synced_term
        has_entries = log.term_at(log.synced_index) == term
        return term, log.synced_index if has_entries else int(log.synced_vote is not None)

    def observe(self, peer: str, message: Message) -> None:
        """Note what a Raft message proves to be on its sender's disk."""
        if isinstance(message, VoteGranted):
            self.advance(peer, (message.term, 1))
        elif isinstance(message, Append) or (isinstance(message, Acknowledged) and message.success):
            index = message.commit_index if isinstance(message, Append) else message.next_index - 1
            if self._journal.term_at(index) == message.term:
                self.advance(peer, (message.term, index))

    def advance(self, peer: str, position: Position) -> None:
        """Raise the log position that a peer is known to have on its disk."""
        if (holder := self.known.get(peer)) and position > holder.position:
            holder.position = position

    def objection(self, peer: str, about: About, linked: About | None) -> Objection | None:
        """Return why the process `about` may not act as `peer`, whose current link is with `linked`."""
        now_s = time.monotonic()
        boot = boot_of(about)
        known = self.known.get(peer)
        reserver, until_s = self._reserved.get(peer, (None, 0.0))
        holder = linked or (reserver if now_s < until_s else None)
        if known and about.claim and boot != known.boot and about.claim.position < known.position:
            is_copied = any(each == peer for each, _ in self.copies())
            if about.address != known.address or is_copied:
                self.note_copy(peer, about.address)
                return Objection(f"has run at {known.address} with newer data", is_outdated=True)
        if holder is None or boot_of(holder) == boot:
            return None
        last_boot, last_s, waited_s = self._rivals.get((peer, about.address), (boot, now_s, 0.0))
        waited_s = waited_s + min(now_s - last_s, MAX_ATTEMPT_GAP_S) if linked and last_boot == boot else 0.0
        self._rivals[peer, about.address] = boot, now_s, waited_s
        if waited_s >= RIVAL_S:
            self.note_copy(peer, about.address)
        return Objection(f"is already running at {holder.address}", is_final=waited_s >= RIVAL_S)

    def reserve(self, peer: str, about: About) -> None:
        """Reserve a member id for the process `about`, for `RESERVED_S`."""
        self._reserved[peer] = about, time.monotonic() + RESERVED_S

    def accept(self, peer: str, about: About) -> None:
        """Make a process the holder of its id."""
        self._reserved.pop(peer, None)
        self._rivals.pop((peer, about.address), None)
        self.abandoned.discard((peer, about.address))
        if about.address != self.address_of(peer):  # It was rejected only while the last holder ran.
            self._copies.pop((peer, about.address), None)
        if peer not in self.known or self.known[peer].boot != boot_of(about):
            self.known[peer] = Holder(about.address, boot_of(about))
        if about.claim:
            self.advance(peer, about.claim.position)

    def address_of(self, member_id: str) -> str:
        return self.known[member_id].address if member_id in self.known else ""

    def note_copy(self, member_id: str, address: str) -> None:
        """Record that a copy of a member was rejected at this address, and log it once."""
        if (member_id, address) not in self.copies():
            holder = self.address_of(member_id)
            log.warning("rejected a copy of a member", member=member_id, holder=holder, copy=address)
        self._copies[member_id, address] = time.monotonic() + REMEMBER_COPY_S

    def copies(self) -> list[tuple[str, str]]:
        """Return the ids and addresses of the recently rejected copies."""
        self._copies = {copy: until_s for copy, until_s in self._copies.items() if until_s > time.monotonic()}
        return list(self._copies)

    def copies_to_report(self) -> list[tuple[str, str]]:
        """The copies, except those of removed members and those that have rejoined under another id."""
        ids = {holder.address: each for each, holder in self.known.items()}
        return [(each, at) for each, at in self.copies() if each in self.known and ids.get(at, each) == each]

    async def save(self) -> None:
        """Write the file if it has changed. After a failure, as on a full disk, the next call retries."""
        content = msgspec.json.encode(HoldersFile(self.known, self.abandoned), order="deterministic")
        if content != self._saved:
            await asyncio.to_thread(self._write, content)

    def _write(self, content: bytes) -> None:
        with self._writing:
            try:
                write_file(self._data / "holders.json", content)
                self._saved = content
            except OSError as error:
                log.warning("cannot write holders.json", reason=error.strerror)
