"""Garbage collection of unreferenced and relocated chunks.

1. They are noted as leaving (`store.py`): uploads of them wait, and whoever asks is told that they are not
   here.
2. The cluster is asked, linearizably, which of them are needed, and who holds their groups now.
3. What nobody needs is deleted; and what this member no longer holds, if every present holder says it has it.
4. The note is forgotten.

Looked for are chunks that were released, all of a group that went to others, and every hour whatever is on
the disk. A random search found no schedule in which this loses a chunk, and with any of these rules left out
one within seconds (`tests/simulation`).

**An older state does not know newer files.** A member whose chunks come from another cluster or another
member, as after a snapshot was restored or a member recovered, deletes only purged chunks for seven days.
"""

from __future__ import annotations

import asyncio
import time
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from itertools import islice
from pathlib import Path

import msgspec
import structlog

from raftos.common.durable import write_json
from raftos.errors import UNDECODABLE, RaftosError
from raftos.files.groups import Groups
from raftos.files.peers import Peers
from raftos.files.store import Store
from raftos.state.domains import files

SPARE_S = 7 * 24 * 3600.0
TOGETHER = files.MAX_CHUNKS
AGAIN_S = 2.0
LIST_S = 3600.0
PARTS = 256

_log = structlog.get_logger(__name__)


class Owner(msgspec.Struct, frozen=True):
    """The member whose chunks these are, and since when, by its wall clock."""

    cluster_id: str
    member_id: str
    since_s: float


def spared_until(file: Path, cluster_id: str, member_id: str, *, is_empty: bool) -> float:
    """The time before which nothing is deleted. Writes down whose chunks these are. Raises OSError."""
    try:
        known = msgspec.json.decode(file.read_bytes(), type=Owner)
    except (FileNotFoundError, *UNDECODABLE):
        known = None
    if known is None or (known.cluster_id, known.member_id) != (cluster_id, member_id):
        known = Owner(cluster_id, member_id, 0.0 if is_empty else time.time())
        write_json(file, known)
    return min(known.since_s, time.time()) + SPARE_S if known.since_s else 0.0


class GarbageCollector:
    """`spared_until_s` is of the wall clock."""

    def __init__(self, store: Store, groups: Groups, peers: Peers, spared_until_s: float) -> None:
        self._store = store
        self._groups = groups
        self._peers = peers
        self._spared_until_s = spared_until_s
        self._released: set[bytes] = set()
        self._purged: set[bytes] = set()
        self._former: set[int] = set()
        self._change = asyncio.Event()
        self._tasks: list[asyncio.Task[None]] = []

    @property
    def former(self) -> list[int]:
        """Groups that others hold now, and of which something is still here."""
        return sorted(self._former)

    def start(self) -> None:
        self._tasks = [
            asyncio.create_task(self._work(), name="sweep files"),
            asyncio.create_task(self._list(), name="list files"),
        ]
        self.resume_purges()

    def resume_purges(self) -> None:
        """Finish the purges whose events this member missed, because of a crash or a snapshot."""

        async def resume() -> None:
            try:
                async for event in self._groups.past_events("files.purged"):
                    self.purge(event["hashes"])
            except RaftosError as error:
                _log.warning("cannot look for interrupted purges", reason=error.message)

        self._tasks = [task for task in self._tasks if not task.done()]
        self._tasks.append(asyncio.create_task(resume(), name="resume purges"))

    async def stop(self) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def release(self, names: Iterable[bytes]) -> None:
        """Nobody needed these at some revision."""
        self._released.update(names)
        self._change.set()

    def purge(self, names: Iterable[bytes]) -> None:
        """An operator erased these, so they are not spared."""
        self._purged.update(names)
        self._change.set()

    def leave(self, groups: Collection[int]) -> None:
        """Others hold these groups now."""
        self._former.update(groups)
        self._change.set()

    def stay(self, groups: Collection[int]) -> None:
        """This member holds these groups again."""
        self._former.difference_update(groups)

    async def _work(self) -> None:
        while True:
            if not (self._released or self._purged or self._former):
                self._change.clear()
                await self._change.wait()
            if time.time() < self._spared_until_s:
                self._released.clear()  # The list of the disk brings them again.
                self._former.clear()
            try:
                while self._purged:  # Retried after an error: a member that spares would not find them again.
                    names = list(islice(self._purged, TOGETHER))
                    await self.collect(names)
                    self._purged.difference_update(names)
                while self._released and time.time() >= self._spared_until_s:
                    names = [self._released.pop() for _ in range(min(TOGETHER, len(self._released)))]
                    await self.collect(names)
                for group in list(self._former) if time.time() >= self._spared_until_s else ():
                    if await self._vacate(group):
                        self._former.discard(group)
            except RaftosError as error:
                _log.info("files are swept later", reason=error.message)
            except Exception:  # noqa: BLE001 - what is not deleted now is found again later
                _log.exception("sweeping files failed")
            if self._former or self._purged:
                await asyncio.sleep(AGAIN_S)

    async def _vacate(self, group: int) -> bool:
        """Delete what is here of a group that others hold; whether nothing is left."""
        left = 0
        async for page in self._groups.chunks(group):
            here = await self._store.has(page)
            left += len(here) - len(await self.collect(here))
        return not left

    async def collect(self, names: Collection[bytes]) -> set[bytes]:
        """Delete those of some chunks that may go; up to 400. Returns what is deleted. Raises RaftosError."""
        with self._store.leaving(names) as noted:
            if not noted:
                return set()
            answer = await self._groups.ask(files.Needed(b"".join(noted)), fresh=True)
            needed = {chunk.hash: chunk.group for chunk in answer.items}
            gone = noted - needed.keys()
            gone |= await self._held_by_others(needed)
            if gone:
                await self._store.remove(gone)
            return gone

    async def _held_by_others(self, needed: Mapping[bytes, int]) -> set[bytes]:
        """Those of groups that this member does not hold, and that every present holder says it has."""
        by_group: defaultdict[int, set[bytes]] = defaultdict(set)
        for name, group in needed.items():
            by_group[group].add(name)
        if not by_group:
            return set()
        answer = await self._groups.ask(files.Groups(), fresh=True)
        # A group that is short of holders, as after a recovery, still needs the copy on this member.
        holders = {group.group: group.holders for group in answer.items if len(group.holders) >= group.copies}
        found: set[bytes] = set()
        for group, names in by_group.items():
            if not holders.get(group) or self._peers.own_id in holders[group]:
                continue
            try:
                for holder in holders[group]:
                    names &= await self._peers.has(holder, names)  # noqa: PLW2901 - fewer with each answer
            except RaftosError:
                continue  # One that does not answer has not said that it has them.
            found |= names
        return found

    async def _list(self) -> None:
        """Look through the whole disk for what nobody knows."""
        while True:
            for part in range(PARTS):
                await asyncio.sleep(LIST_S / PARTS)
                try:
                    await self._look_at(await self._store.names(part))
                except RaftosError as error:
                    _log.info("the disk is looked through later", reason=error.message)
                except Exception:  # noqa: BLE001 - as above
                    _log.exception("looking through the disk failed")

    async def _look_at(self, names: list[bytes]) -> None:
        table = await self._groups.table()
        for start in range(0, len(names), TOGETHER):
            some = names[start : start + TOGETHER]
            answer = await self._groups.ask(files.Needed(b"".join(some)))
            ours = {
                chunk.hash
                for chunk in answer.items
                if chunk.group in table and self._peers.own_id in table[chunk.group].holders
            }
            self.release(set(some) - ours)
