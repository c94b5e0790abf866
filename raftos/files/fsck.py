"""Checks the replicas of files on all members, for `fs fsck` and `fs stat`.

Each member compares its disk with the placement groups assigned to it, and starts fetching what is missing.
The member that received the request sums the results: a chunk has one replica per live replica node that does
not report it missing. If a group moves meanwhile, its replica nodes are asked for its chunks directly.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Sequence

from raftos.errors import RaftosError, Unavailable
from raftos.files.groups import Groups, checked
from raftos.files.peers import ASK_S, Peers
from raftos.files.repair import RepairWorker
from raftos.files.store import Store
from raftos.rpc import chunks as verbs
from raftos.rpc.base import Identity
from raftos.state.domains import files, members
from raftos.state.domains.files.losses import Affected


class Fsck:
    def __init__(self, store: Store, groups: Groups, peers: Peers, repair: RepairWorker) -> None:
        self._store = store
        self._groups = groups
        self._peers = peers
        self._repair = repair
        self._restoring_until_s = 0.0
        self.served = (
            verbs.RESTORING.by(self._note_restore),
            verbs.REPLICAS.by(self._find_replicas),
            verbs.CHECK.by(self.check),
            verbs.INSPECT.by(self._inspect),
        )

    # Locating the replicas of one file, for `fs stat`.

    async def _find_replicas(
        self, request: verbs.FindReplicas, _who: Identity, _deadline: float
    ) -> verbs.Replicas:
        """Return the names of the members that have every chunk of a file."""
        opened: files.Opened = await self._groups.ask(checked(files.Open(request.path)), fresh=True)
        names: set[bytes] = set()
        for each in opened.segments:
            names.update((await self._groups.ask(files.Segment(each.content, each.number))).hashes)
        everyone: list[members.Member] = (await self._groups.ask(members.List())).items
        if not names:
            holders = (await self._groups.of(opened.group)).holders
            return verbs.Replicas(
                [each.name for each in everyone if each.id in holders and each.state == "alive"]
            )
        complete = await asyncio.gather(*(self._has_all(each.id, sorted(names)) for each in everyone))
        return verbs.Replicas([each.name for each, has in zip(everyone, complete, strict=True) if has])

    async def _has_all(self, member: str, names: Sequence[bytes]) -> bool:
        """Return whether a member has all of these chunks."""
        return all([await self._has(member, batch) == set(batch) for batch in _batches(names)])

    async def _has(self, member: str, names: Collection[bytes]) -> set[bytes]:
        """The subset of these chunks that a member has; empty if it does not respond."""
        try:
            async with asyncio.timeout(ASK_S):
                return await self._peers.has(member, names)
        except (RaftosError, TimeoutError):
            return set()

    # Checking the replicas of all files, for `fs fsck`.

    async def _note_restore(
        self, request: verbs.Restoring, _who: Identity, _deadline: float
    ) -> verbs.Restoring:
        """Record that a restore is running or has ended, for this member's inspections to report."""
        self._restoring_until_s = time.monotonic() + verbs.RESTORING_S if request.running else 0.0
        return request

    async def _inspect(self, _request: verbs.Inspect, _who: Identity, _deadline: float) -> verbs.Inspected:
        """List the chunks that this disk should have but is missing, and start to repair them."""
        lacking: list[verbs.Lack] = []
        began_s = time.monotonic()
        until_s = self._restoring_until_s
        # Read linearizably, or a lagging member would overlook chunks that it does not know about yet.
        table: files.AllGroups = await self._groups.ask(files.Groups(), fresh=True)
        used = await self._groups.in_use()
        held = [each.group for each in table.items if self._peers.own_id in each.holders]
        for group in used.intersection(held):
            found: list[bytes] = []
            async for page in self._groups.chunks(group):
                here = await self._store.has(page)
                found += [name for name in page if name not in here]
            if found:
                lacking.append(verbs.Lack(group, found))
        self._repair.check_all([each.group for each in lacking])
        is_restoring = began_s < max(until_s, self._restoring_until_s)
        return verbs.Inspected(
            lacking, self._store.disk.damage_count(), self._store.is_cold_offline, is_restoring
        )

    async def check(self, _request: verbs.CheckFiles, who: Identity, deadline: float) -> verbs.Checked:
        """Have all live members inspect their disks, and count the under-replicated and lost chunks."""
        status: files.Status = await self._groups.ask(files.Stat("/"), fresh=True)
        revisions = {number: group.revision for number, group in (await self._groups.placed()).items()}
        known: list[members.Member] = (await self._groups.ask(members.List())).items
        alive = [member for member in known if member.state == "alive"]
        # Count the chunks that await a higher replication factor before the scan, so that a chunk that
        # changes placement group during the scan is not missed.
        pending = await self._groups.pending_chunks(len(alive))
        responses = await asyncio.gather(*(self._inspect_member(each, who, deadline) for each in alive))
        live = {member.id: found for member, found in zip(alive, responses, strict=True)}
        lacks: defaultdict[int, Counter[bytes]] = defaultdict(Counter)
        for inspected in live.values():
            for lack in inspected.lacking:
                lacks[lack.group].update(lack.hashes)
        chunks = under_replicated = 0
        nowhere: list[bytes] = []
        table: files.AllGroups = await self._groups.ask(files.Groups(), fresh=True)
        used = await self._groups.in_use()
        for group in (each for each in table.items if each.group in used):
            holders = [holder for holder in group.holders if holder in live]
            required = min(group.copies, len(live))
            async for page in self._groups.chunks(group.group):
                chunks += len(page)
                if group.revision != revisions[group.group]:
                    # A new replica node may not have inspected this group, so its report proves nothing.
                    copies = await self._count_replicas(page, holders)
                elif len(holders) < required or group.group in lacks:
                    copies = [len(holders) - lacks[group.group][name] for name in page]
                else:
                    continue
                under_replicated += sum(count < required for count in copies)
                nowhere += [name for name, count in zip(page, copies, strict=True) if count <= 0]
        # Ask all members twice: a chunk that is moving between members can be absent from each when it
        # responds.
        absent = await self._missing(list(await self._missing(nowhere, live)), live)
        lost = await self._groups.versions_with(absent)
        # Count as missing only chunks that a file version uses; the rest just await garbage collection.
        missing = len({name for each in lost for name in each.chunks})
        under_replicated = min(chunks, under_replicated + pending - (len(absent) - missing))
        damaged = sum(inspected.damaged for inspected in live.values())
        return verbs.Checked(
            clean=not (under_replicated or missing or damaged),
            files=status.files,
            chunks=chunks,
            few_copies=under_replicated,
            missing=missing,
            damaged=damaged,
            lost_versions=len(lost),
            lost=tuple(map(_lost_version, lost[: verbs.MAX_LOST])),
            down=tuple(each.name for each in known if each.id not in live or live[each.id].cold_offline),
            restoring=any(each.restoring for each in responses),
        )

    async def _inspect_member(
        self, member: members.Member, who: Identity, deadline: float
    ) -> verbs.Inspected:
        """Have a live member check its disk. A timeout raises Unavailable; it is not counted as a loss."""
        try:
            if member.id == self._peers.own_id:
                return await self._inspect(verbs.Inspect(), who, deadline)
            return await self._peers.inspect(member.id)
        except RaftosError as error:
            raise Unavailable(f"{member.name} cannot list its chunks: {error.message}; try again") from error

    async def _count_replicas(self, names: Sequence[bytes], member_ids: Iterable[str]) -> list[int]:
        """For each chunk, how many of these members have it. Raises RaftosError if one does not respond."""
        disks = await asyncio.gather(*(self._peers.on_disk(member, names) for member in member_ids))
        return [sum(name in disk for disk in disks) for name in names]

    async def _missing(self, names: Sequence[bytes], live: Iterable[str]) -> set[bytes]:
        """The chunks that no live member has. Raises RaftosError if a member does not respond."""
        missing: set[bytes] = set()
        for batch in _batches(names):
            found = await asyncio.gather(*(self._peers.on_disk(member, batch) for member in live))
            missing |= set(batch).difference(*found)
        return missing


def _lost_version(found: Affected) -> verbs.LostVersion:
    if found.is_deleted:
        return verbs.LostVersion(found.path, found.version, "deleted", found.file, found.deletion)
    return verbs.LostVersion(found.path, found.version, "current" if found.is_newest else "old", found.file)


def _batches(names: Sequence[bytes]) -> Iterable[Sequence[bytes]]:
    """Split chunk names into batches that fit in one request."""
    return (names[start : start + files.MAX_CHUNKS] for start in range(0, len(names), files.MAX_CHUNKS))
