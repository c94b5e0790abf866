"""Takes over this member's id at a start, and stops the process if it turns out to be a copy.

`identity.py` has the rules. Linked members also exchange their positions and their peers' addresses, so two
members that have both moved find each other through a third.
"""

from __future__ import annotations

import asyncio
import os
import random
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import suppress
from pathlib import Path

import structlog

from raftos.common.timers import coalesced
from raftos.config import Config
from raftos.consensus.addresses import PeerAddresses
from raftos.consensus.base import Duplicate
from raftos.consensus.holders import Holder, Holders
from raftos.consensus.identity import Decision, Mover, Replies, decide, proof_of_copy
from raftos.consensus.journal import Journal
from raftos.consensus.links.handshake import About, ProcessClaim
from raftos.consensus.links.inquiry import Reply
from raftos.consensus.links.transport import Transport
from raftos.consensus.raft import messages
from raftos.consensus.raft.core import RaftCore

PROBE_S = 0.25
"""How long a restart waits for its own address, which may drop packets. A later reply still counts."""
ROUND_S = 0.3
GOSSIP_S = 2.0
SAVE_S = 10.0

AddressCheck = Callable[[], Awaitable[bool]]
"""Returns whether the daemon will restart, because it should advertise another address."""

log = structlog.get_logger("raftos.consensus")


class Takeover:
    """Decides which processes the transport links with, and whether this one may use its member id."""

    def __init__(
        self, config: Config, journal: Journal, book: PeerAddresses, check_address: AddressCheck | None
    ) -> None:
        self._config = config
        self._id = config.member_id
        self._seeds = config.peer_seeds
        self._boot = os.urandom(8).hex()
        self._address = config.effective_peer_address
        self.holders = Holders(Path(config.data_dir), journal)
        if self._id not in self.holders.known:  # The file is missing, or from before a rejoin.
            self.holders.known = {each: Holder(address) for each, address in book.known.items()}
        self._book = book
        self._check_address = check_address
        for peer, holder in self.holders.known.items():
            book.note(peer, holder.address)
        self._former = self.holders.known.setdefault(self._id, Holder(self._address)).address
        self.is_moving = self._former != self._address
        self._movers: dict[str, str] = {}
        """The new addresses of other members that have inquired while they were moving."""
        self._probed = asyncio.Event()
        self._changed = asyncio.Event()

    async def start(self, transport: Transport, core: RaftCore, fail: Callable[[Exception], None]) -> None:
        """Make the first check, before the transport starts. A copy gets `fail(Duplicate)`, now or later."""
        self._transport = transport
        self._core = core
        self._is_alone = core.is_voter and not core.followers  # Then a copy is a whole cluster, and runs.
        self._tasks = [asyncio.create_task(self._run(fail)), asyncio.create_task(self._gossip())]
        with suppress(TimeoutError):
            async with asyncio.timeout(None if self.is_moving else PROBE_S):  # Inquiries have a timeout.
                await self._probed.wait()

    async def stop(self) -> None:
        is_holder = not (self.is_moving or self._tasks[0].done())
        for task in self._tasks:
            task.cancel()
        await asyncio.wait(self._tasks)
        if is_holder:
            await self.holders.save()

    def avoids(self, member_id: str, address: str) -> bool:
        """Whether the member at this peer address may belong to the cluster that this one was copied from."""
        return self.is_moving or (member_id, address) in self.holders.abandoned

    def claim(self, *, inquires: bool = False, reserves: bool = False) -> ProcessClaim:
        """Return what identifies this process in a handshake or, with `inquires`, in an inquiry."""
        inquirer = self._id if inquires else None
        return ProcessClaim(self._boot, self.holders.position(), self.is_moving, inquirer, reserves)

    def admit(self, peer: str, about: About) -> bool:
        """Return whether to link with the process `about`, and if so make it the holder of its id."""
        is_moving = self.is_moving or (about.claim and about.claim.is_moving)
        if is_moving or self.holders.objection(peer, about, self._transport.about(peer)):
            return False
        self.holders.accept(peer, about)
        self._book.note(peer, about.address)
        self._changed.set()
        return True

    def reply(self, peer: str, about: About, claim: ProcessClaim) -> Reply:
        """Reply to a process that inquires whether it may use the id `peer`, and reserve it on request."""
        holders = self.holders
        objection = None
        if self.is_moving:
            if claim.is_moving and about.address:
                self._movers[peer] = about.address
        elif peer != self._id:
            objection = holders.objection(peer, about, self._transport.about(peer))
            if claim.reserves and not objection:
                holders.reserve(peer, about)
        elif claim.boot != self._boot:
            holders.note_copy(peer, about.address)
            self._changed.set()
        copies = {address for each, address in holders.copies() if address != self.holders.address_of(each)}
        return Reply(
            member_id=self._id,
            address=self._address,
            boot=self._boot,
            is_moving=self.is_moving,
            objection=objection,
            abandoned=holders.abandoned,
            copies=copies,
        )

    def received(self, peer: str, gossip: messages.Gossip) -> None:
        """Merge a peer's gossip: its position, its copies, abandoned addresses and its peers' addresses."""
        holders = self.holders
        holders.advance(peer, gossip.position)
        for address in gossip.copies:
            if (peer, address) not in holders.copies():
                holders.note_copy(peer, address)
        holders.abandoned |= gossip.abandoned
        holders.abandoned -= {*gossip.linked.items(), *self._linked().items(), (self._id, self._address)}
        self._found(gossip.linked)

    def _linked(self) -> dict[str, str]:
        """Return the addresses of the connected peers, by id."""
        return {peer: self.holders.address_of(peer) for peer in self._core.links}

    def _found(self, addresses: Mapping[str, str]) -> None:
        """Dial the disconnected peers at these newly learned addresses."""
        for peer, address in addresses.items():
            if address and peer in self._transport.peers and peer not in self._core.links:
                self._transport.set_peer(peer, address)

    async def _run(self, fail: Callable[[Exception], None]) -> None:
        """Establish that this process holds its id, then check periodically. Errors go to `fail`."""
        try:
            if self.is_moving:
                await self._move()
            elif not self._is_alone:
                self._check(await self._inquire([(self._id, self._address)]))
            self._probed.set()
            while True:
                await asyncio.sleep(coalesced(GOSSIP_S))
                await self._ask_unlinked()
        except Exception as failure:  # noqa: BLE001 - any bug must stop the member
            fail(failure)
            self._probed.set()

    async def _inquire(
        self, targets: Iterable[tuple[str, str]], *, reserves: bool = False
    ) -> dict[str, Reply]:
        """Ask (expected id, address) pairs concurrently, and return other processes' replies by address."""
        expected = {address: peer for peer, address in targets if address}
        claim = self.claim(inquires=True, reserves=reserves)
        replies = await asyncio.gather(*(self._transport.inquire(*each, claim) for each in expected.items()))
        found = zip(expected, replies, strict=True)
        return {address: reply for address, reply in found if reply and reply.boot != self._boot}

    def _check(self, replies: Replies) -> None:
        """Raise Duplicate if the replies prove that this process is a copy."""
        if proof := proof_of_copy(self._id, replies, has_links=bool(self._core.links)):
            raise self._duplicate(proof)

    def _duplicate(self, reason: str) -> Duplicate:
        return Duplicate(
            f"member {self._config.name} {reason}, so this directory, started at {self._address}, is a copy "
            "and cannot take part. For a second cluster, restore a backup into empty directories (`raftos "
            "start --restore-from`, or `restoreFrom` in Helm). For another member, join with an empty "
            "directory. If the original is permanently gone, use `raftos start --rejoin`"
        )

    async def _move(self) -> None:
        """Take this member's id to its new address, and abandon the old ones if the cluster has moved."""
        holders = self.holders
        configured = {(each.id, each.peer_address) for each in self._config.voters} - holders.abandoned
        old = {*self._transport.peers.items(), (self._id, self._former), *configured} - holders.abandoned
        given = set(self._seeds or (address for _, address in configured))
        replies, is_apart = ({}, True) if self._is_alone else await self._reserve(sorted(old))
        found = {reply.member_id: address for address, reply in replies.items()}
        if is_apart:
            log.warning("the cluster has moved or was copied; its old addresses will not be contacted")
            old |= {(each.id, each.address) for each in self._core.configuration.peers}
            awaited = {*self._core.followers} - found.keys()
            holders.abandoned |= {each for each in old if each[0] not in awaited or each[1] not in given}
            # The disks were not copied at one instant, so the recorded positions may be ahead of them.
            holders.known = {peer: Holder(address) for peer, address in found.items()}
        holders.abandoned -= {*found.items(), (self._id, self._address)}
        holders.known[self._id] = Holder(self._address)
        self.is_moving = False
        self._found(found)
        await holders.save()

    async def _reserve(self, old: list[tuple[str, str]]) -> tuple[Replies, bool]:
        """Wait until enough members have reserved this id. Returns the replies, and whether to run apart."""
        began_s = time.monotonic()
        logged = None
        while True:
            waited_s = time.monotonic() - began_s
            seeds = [(self._id, seed) for seed in self._seeds if seed != self._address]
            replies = await self._inquire([*self._movers.items(), *seeds, *old])
            if (decision := await self._decide(replies, waited_s)).action != "wait":
                asked = [(reply.member_id, address) for address, reply in replies.items()]
                replies = await self._inquire(asked, reserves=True)
                decision = await self._decide(replies, waited_s)
            if decision != logged:
                logged = decision
                log.info("at a new address", old=self._former, action=decision.action, reason=decision.reason)
            if decision.action != "wait":
                return replies, decision.action == "run apart"
            self._probed.set()
            await asyncio.sleep(ROUND_S * random.uniform(0.5, 1.5))  # noqa: S311 - only jitter

    async def _decide(self, replies: Replies, waited_s: float) -> Decision:
        """Decide from the replies whether to move or wait. Raises Duplicate.

        The address is checked last, as a late network may have carried the replies.
        """
        seeds = {*self._seeds}
        configured = {each.peer_address for each in self._config.voters}
        mover = Mover(
            id=self._id,
            former=self._former,
            peers={*self._transport.peers},
            voters={*self._core.configuration.voters},
            seeds=seeds,
            new_seeds=seeds - configured - {self._address},
            is_address_outdated=self._check_address is not None and await self._check_address(),
        )
        if (decision := decide(mover, replies, waited_s)).action == "stop":
            raise self._duplicate(decision.reason)
        return decision

    async def _gossip(self) -> None:
        """From the first link on, send this member's position and its peers' addresses, and save them."""
        await self._changed.wait()
        holders = self.holders
        saved_s = time.monotonic()
        saved_links = dict[str, str]()
        while True:
            self._changed.clear()
            copies = [address for each, address in holders.copies() if each == self._id]
            gossip = messages.Gossip(holders.position(), self._linked(), frozenset(holders.abandoned), copies)
            for peer, generation in self._core.links.items():
                if (about := self._transport.about(peer)) and about.claim:
                    self._transport.send(peer, generation, [messages.encode(gossip)])
            if gossip.linked != saved_links or time.monotonic() - saved_s >= SAVE_S:
                saved_s = time.monotonic()
                saved_links = gossip.linked
                for peer in self._core.configuration.removed:
                    holders.known.pop(peer, None)
                await holders.save()
            with suppress(TimeoutError):
                async with asyncio.timeout(coalesced(GOSSIP_S)):
                    await self._changed.wait()

    async def _ask_unlinked(self) -> None:
        """Find out whether a peer rejects this process. Look for lost peers at the seeds."""
        links = self._core.links
        peers = self._transport.peers
        unlinked = [each for each in peers.items() if each[0] not in links]
        targets = [each for each in unlinked if not self.avoids(*each)]
        is_searching = (peers and not links) or targets != unlinked
        seeds = [(self._id, seed) for seed in self._seeds if is_searching and seed != self._address]
        replies = await self._inquire([*seeds, *targets])
        if any(reply.objection for reply in replies.values()):
            replies |= await self._inquire([(self._id, self._address)])
        self._check(replies)
        for address, each in replies.items():
            # A seed that advertises a peer's old address may be a copy, beside which the original can return.
            if not each.is_moving and (each.member_id, each.address) not in targets:
                self._found({each.member_id: address})
