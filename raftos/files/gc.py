"""Garbage collection of unreferenced and relocated chunks.

Each member collects its own disk. The candidates are chunks that the state has released or purged, the chunks
of placement groups that have moved to other members, and whatever an hourly scan of the disk finds. Chunks
are identified by hash: every `names` here is a collection of chunk hashes. For each batch:

1. Mark the chunks as being collected (`Store.leaving`): `has` now reports them as absent, and writes of them
   wait.
2. Query, with a linearizable read (`fresh=True`), which of them a file version or an upload needs, and which
   members are the replica nodes of their groups.
3. Delete the unneeded chunks. Delete a needed one only if this member is no longer a replica node of its
   group, the group has its full number of replica nodes, and each of them confirms that it has the chunk.
4. Clear the mark.

This order makes a concurrent upload safe. An upload commits its claim on a chunk before it checks for the
chunk or sends it. If the claim commits before step 2, the chunk stays. Otherwise the upload's check comes
after step 1, so it does not count on this replica. `tests/simulation/system/test_files.py` runs these races.

**Late claims.** A member may also store new small chunks first, and claim them with their commit. So if this
disk has received any since its last fence, or before a restart, the collector commits `files.fence` and
repeats step 2. A claim before the fence is then seen, and one after it is rejected.

**A restored state may be older than the disk**, and not know the newer files. So if the chunks were written
under another cluster or member id, as after a restore or a recovery, unreferenced chunks are retained for
seven days unless they are purged. Those that other members have taken over are still deleted.
"""

from __future__ import annotations

import asyncio
import time
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from itertools import cycle, islice
from pathlib import Path

import msgspec

from raftos.common.background import Jobs
from raftos.common.durable import write_json
from raftos.errors import UNDECODABLE, RaftosError
from raftos.files.groups import Groups
from raftos.files.peers import Peers
from raftos.files.store import Store
from raftos.state.domains import files

RESTORE_GRACE_S = 7 * 24 * 3600.0
BATCH_CHUNKS = files.MAX_CHUNKS
RETRY_S = 2.0
SCAN_INTERVAL_S = 3600.0
PARTS = 256


class Owner(msgspec.Struct, frozen=True):
    """The member that owns the chunks on this disk, and the Unix time when it inherited them (0: never)."""

    cluster_id: str
    member_id: str
    since_s: float


def spared_until(file: Path, cluster_id: str, member_id: str, *, is_empty: bool) -> float:
    """Record which member owns the disk; return the Unix time until which a former owner's chunks are kept.

    Raises OSError.
    """
    try:
        owner = msgspec.json.decode(file.read_bytes(), type=Owner)
    except (FileNotFoundError, *UNDECODABLE):
        owner = None
    if owner is None or (owner.cluster_id, owner.member_id) != (cluster_id, member_id):
        owner = Owner(cluster_id, member_id, 0.0 if is_empty else time.time())
        write_json(file, owner)
    return min(owner.since_s, time.time()) + RESTORE_GRACE_S if owner.since_s else 0.0


class GarbageCollector:
    """Deletes this disk's unneeded chunks; before Unix time `spared_until_s`, no unreferenced ones."""

    def __init__(self, store: Store, groups: Groups, peers: Peers, spared_until_s: float) -> None:
        self._store = store
        self._groups = groups
        self._peers = peers
        self.spared_until_s = spared_until_s
        self._released: set[bytes] = set()
        self._purged: set[bytes] = set()
        self._former: set[int] = set()
        self._fenced_writes = -1
        self._change = asyncio.Event()
        self._parts = cycle(range(PARTS))
        self._jobs = Jobs()

    @property
    def former(self) -> list[int]:
        """The placement groups that have moved to other members, but still have chunks on this disk."""
        return sorted(self._former)

    @property
    def is_sparing(self) -> bool:
        """Whether unreferenced chunks are still retained after a restore or a recovery."""
        return time.time() < self.spared_until_s

    def start(self) -> None:
        self._jobs.start("garbage collection", self._work, wake=self._change, retry_s=RETRY_S)
        self._jobs.every(SCAN_INTERVAL_S / PARTS, "unreferenced chunks", self._scan_disk)
        self.resume_purges()

    def resume_purges(self) -> None:
        """Delete purged chunks whose events this member missed through a crash or a snapshot install."""

        async def resume() -> None:
            async for event in self._groups.past_events("files.purged"):
                self.purge(event["hashes"])

        self._jobs.start("interrupted purges", resume)

    async def stop(self) -> None:
        await self._jobs.stop()

    def release(self, names: Iterable[bytes]) -> None:
        """Queue the hashes of newly unreferenced chunks. `collect` checks again before deleting them."""
        self._released.update(names)
        self._change.set()

    def purge(self, names: Iterable[bytes]) -> None:
        """Queue the hashes of chunks that an operator purged, to delete even in a restore's grace period."""
        self._purged.update(names)
        self._change.set()

    def leave(self, groups: Collection[int]) -> None:
        """Queue placement groups that have moved to other members, to delete their chunks from this disk."""
        self._former.update(groups)
        self._change.set()

    def stay(self, groups: Collection[int]) -> None:
        """Stop deleting the chunks of these placement groups, which are assigned to this member again."""
        self._former.difference_update(groups)

    async def _work(self) -> None:
        """Delete the queued purged, released and relocated chunks, and retry later if any remain."""
        if self.is_sparing:
            self._released.clear()  # The hourly disk scan will queue these unreferenced chunks again.
        # Dequeue purged chunks only once deleted: in the grace period after a restore, the disk scan
        # would not requeue them.
        while self._purged:
            names = list(islice(self._purged, BATCH_CHUNKS))
            await self.collect(names)
            self._purged.difference_update(names)
        # Chunks that are released meanwhile wait for the next round, and share its fence.
        for _ in range(0, len(self._released), BATCH_CHUNKS):
            if not self.is_sparing:
                await self._collect_released()
        for group in list(self._former):
            if await self._vacate(group):
                self._former.discard(group)
        if self._former or self._purged or self._released:
            await asyncio.sleep(RETRY_S)
            self._change.set()

    async def _collect_released(self) -> None:
        """Collect one batch of the released chunks, and queue it again after an error."""
        names = [self._released.pop() for _ in range(min(BATCH_CHUNKS, len(self._released)))]
        try:
            await self.collect(names)
        except RaftosError:
            self._released.update(names)
            raise

    async def _vacate(self, group: int) -> bool:
        """Delete this disk's chunks of a placement group that has moved away; return whether none remain."""
        left = 0
        async for page in self._groups.chunks(group):
            stored = await self._store.has(page)
            left += len(stored) - len(await self.collect(stored))
        return not left

    async def collect(self, names: Collection[bytes]) -> set[bytes]:
        """Of up to 400 chunks, delete those that are unneeded or fully replicated on other members.

        `names` are chunk hashes. Which chunks are needed is decided by a linearizable read (`fresh=True`).
        Returns the hashes of the deleted chunks. Raises RaftosError.
        """
        with self._store.leaving(names) as marked:
            if not marked:
                return set()
            writes = self._store.small_writes
            is_fenced = writes == self._fenced_writes
            needed = await self._needed(marked)
            deletable = marked - needed.keys()
            deletable |= await self._held_by_others(needed)
            if deletable and not is_fenced:
                await self._groups.fence()
                self._fenced_writes = writes
                deletable -= {name for name, _ in (await self._needed(marked)).items() - needed.items()}
            if deletable:
                await self._store.remove(deletable)
            return deletable

    async def _needed(self, names: Collection[bytes]) -> dict[bytes, int]:
        """Return the placement group of each chunk that is still referenced, read linearizably."""
        response = await self._groups.ask(files.Needed(b"".join(names)), fresh=True)
        return {chunk.hash: chunk.group for chunk in response.items}

    async def _held_by_others(self, needed: Mapping[bytes, int]) -> set[bytes]:
        """The hashes of the needed chunks that are fully replicated on other members.

        `needed` maps chunk hashes to placement groups. A group must have its full number of replica nodes,
        this member not among them, and each must confirm that it has the chunk.
        """
        by_group: defaultdict[int, set[bytes]] = defaultdict(set)
        for name, group in needed.items():
            by_group[group].add(name)
        if not by_group:
            return set()
        response = await self._groups.ask(files.Groups(), fresh=True)
        # A placement group with too few replica nodes, as after a recovery, still needs this member's copy.
        holders = {
            group.group: group.holders for group in response.items if len(group.holders) >= group.copies
        }
        confirmed: set[bytes] = set()
        for group, names in by_group.items():
            if not holders.get(group) or self._peers.own_id in holders[group]:
                continue
            try:
                for holder in holders[group]:
                    # Narrow to the chunks that every replica node has.
                    names &= await self._peers.has(holder, names)  # noqa: PLW2901
            except RaftosError:
                continue  # Keep the chunks: an unresponsive replica node has confirmed nothing.
            confirmed |= names
        return confirmed

    async def _scan_disk(self) -> None:
        """Queue the unneeded chunks of the next part of the disk. A whole scan takes an hour."""
        await self._release_unneeded(await self._store.names(next(self._parts)))

    async def _release_unneeded(self, names: list[bytes]) -> None:
        """Queue those of these chunks that are unreferenced, or assigned only to other members."""
        table = await self._groups.table()
        for start in range(0, len(names), BATCH_CHUNKS):
            batch = names[start : start + BATCH_CHUNKS]
            response = await self._groups.ask(files.Needed(b"".join(batch)))
            ours = {
                chunk.hash
                for chunk in response.items
                if chunk.group in table and self._peers.own_id in table[chunk.group].holders
            }
            self.release(set(batch) - ours)
