"""The cache of folder listings. The mount's own changes update it, and other clients' events invalidate it.

Events arrive after their writes are acknowledged. So by default, a name that a listing lacks is looked up
in the cluster, and a new file can be opened immediately.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from contextlib import aclosing, suppress
from dataclasses import dataclass, field
from posixpath import split

from msgspec.structs import replace

from raftos.client.events import Event, EventSource, Wanted
from raftos.errors import NotFound, RaftosError
from raftos.mount.store import Store
from raftos.state.domains.inodes import Inode, InodeResult, Inodes, LocatedInode

# How long a listing is used without events, and with them. A changed grant has no event.
TTL_S = 1.0
WATCHED_TTL_S = 60.0

MAX_SILENCE_MS = 2_500
EVENT_BATCH_S = 0.02
MAX_ENTRIES = 50_000
MAX_DOUBTFUL = 100
MAX_SINGLE_LOOKUPS = 16
"""After a lock, this many names are looked up before whole folders are listed again."""


def is_under(path: str, folder: str) -> bool:
    return path == folder or path.startswith(folder.removesuffix("/") + "/")


@dataclass(slots=True)
class _Listing:
    number: int | None = None
    is_complete: bool = False
    entries: dict[str, Inode | None] = field(default_factory=dict)
    doubtful: set[str] = field(default_factory=set)
    """The names that may have changed."""
    is_listed: bool = True
    """Otherwise it has only names that were looked up."""
    loaded_s: float = field(default_factory=time.monotonic)


class Metadata:
    """Methods raise RaftosError."""

    def __init__(self, store: Store, root: str, *, caches_missing: bool) -> None:
        self._store = store
        self._root = root
        self.caches_missing = caches_missing
        self._listings: dict[str, _Listing] = {}
        self._entries = self._single_lookups = 0
        self._lookups: dict[object, str] = {}
        """The path of each lookup in flight. A change of that path removes it."""
        self._own_revisions: deque[int] = deque(maxlen=256)
        self._sources: dict[Wanted, EventSource[Event] | None] = {
            Wanted(topics=("files.written", "inodes.changed"), prefix=root): None,
            # These can affect the mounted folder from outside it.
            Wanted(topics=("files.moved", "files.removed", "files.made")): None,
        }

    def _split(self, path: str) -> tuple[str, str]:
        return ("", "") if path == self._root else split(path)

    def _cached(self, folder: str) -> _Listing | None:
        listing = self._listings.get(folder)
        if listing and (age_s := time.monotonic() - listing.loaded_s) > TTL_S:
            ages = [each.age_ms if each else None for each in self._sources.values()]
            is_watched = all(each is not None and each < MAX_SILENCE_MS for each in ages)
            if not is_watched or age_s > WATCHED_TTL_S or len(listing.doubtful) > MAX_DOUBTFUL:
                return None
        return listing

    def _count(self, entries: int) -> None:
        self._entries += entries
        if self._entries > MAX_ENTRIES:
            self.forget("/")

    async def page(self, folder: str, after: str = "") -> Inodes:
        """A page of a folder's entries. Raises NotFound."""
        listing = self._cached(folder)
        if not after:
            if listing and listing.is_complete and not listing.doubtful:
                return Inodes(
                    listing.number or 0, {name: each for name, each in listing.entries.items() if each}
                )
            if old := self._listings.get(folder):
                self._entries -= len(old.entries)
            listing = self._listings[folder] = _Listing()
        page = await self._store.page(folder, after)
        if listing and listing.number in {None, page.folder}:
            listing.number = page.folder
            listing.is_complete = not (after or page.next)
            for name, inode in page.entries.items():
                listing.entries.setdefault(name, inode)  # A change during the request is newer.
            self._count(len(page.entries) + 1)
        return page

    async def find(self, path: str, parent: int = 0) -> LocatedInode:
        """The cached inode at a path whose folder should have the number `parent`."""
        folder, name = self._split(path)
        listing = self._cached(folder)
        if not (listing and (listing.is_listed or name in listing.entries)):
            if folder and self._single_lookups <= 0:
                with suppress(NotFound):
                    await self.page(folder)
            else:
                self._single_lookups -= 1
                self._listings[folder] = listing or _Listing(is_listed=False)
        listing = self._listings.get(folder)
        if listing and parent in {0, listing.number} and name not in listing.doubtful:
            inode = listing.entries.get(name)
            if inode or (self.caches_missing and listing.is_complete):
                return LocatedInode(path, inode, listing.number)
        return await self.refresh(path)

    async def refresh(self, path: str) -> LocatedInode:
        """The inode that is at a path now."""
        folder, name = self._split(path)
        for _ in range(3):
            self._lookups[key := object()] = path
            try:
                found = await self._store.lookup(path)
            finally:
                is_newest = self._lookups.pop(key, None)
            if not is_newest:
                continue
            if (listing := self._listings.get(folder)) and listing.number not in {None, found.parent}:
                del self._listings[folder]
            elif listing and (found.inode or name in listing.entries or name in listing.doubtful):
                listing.number = found.parent
                self._set(listing, name, found.inode)
                listing.doubtful.discard(name)
            break
        return found

    def _set(self, listing: _Listing, name: str, inode: Inode | None) -> None:
        self._count(name not in listing.entries)
        listing.entries[name] = inode

    def _outdate_lookups(self, path: str) -> None:
        self._lookups = {key: each for key, each in self._lookups.items() if each != path}

    def update(self, path: str, result: InodeResult, *, is_new_folder: bool = False) -> None:
        """Record what a command of this mount has left at a path."""
        self._own_revisions.append(result.revision)
        self._outdate_lookups(path)
        folder, name = self._split(path)
        if listing := self._listings.get(folder):
            self._set(listing, name, result.inode)
        if is_new_folder and result.inode:
            self._listings[path] = _Listing(result.inode.number, is_complete=True)
        if result.folder_mtime_ns:
            self.touch(folder, result.folder_mtime_ns)

    def touch(self, path: str, mtime_ns: int) -> None:
        folder, name = self._split(path)
        if (listing := self._listings.get(folder)) and (inode := listing.entries.get(name)):
            listing.entries[name] = replace(inode, mtime_ns=mtime_ns)

    def doubt(self, path: str) -> None:
        """Invalidate a name and the folders above it, which it may have created, changed or deleted."""
        self._outdate_lookups(path)
        while is_under(path, self._root) and path:
            path, name = self._split(path)
            if (listing := self._listings.get(path)) and name not in listing.doubtful:
                listing.doubtful.add(name)
                self._count(1)

    def forget(self, folder: str) -> None:
        """Drop the listings of a folder and those below it."""
        if is_under(self._root, folder):
            self._listings = {}
            self._entries = 0
        elif is_under(folder, self._root):
            self._listings = {
                path: each for path, each in self._listings.items() if not is_under(path, folder)
            }

    def expire(self) -> None:
        """Drop everything, so that later calls see all that the cluster has acknowledged."""
        self.forget("/")
        self._lookups = {}
        self._single_lookups = MAX_SINGLE_LOOKUPS

    async def watch(self) -> None:
        await asyncio.gather(*map(self._watch, self._sources))

    async def _watch(self, wanted: Wanted) -> None:
        while True:
            with suppress(RaftosError):  # Listings then expire after TTL_S.
                async with aclosing(EventSource(self._store.core, wanted, lambda event: event)) as source:
                    while not source.connected:
                        await source.step()
                    self.forget("/")
                    self._sources[wanted] = source
                    while True:
                        updates = await source.step()
                        await asyncio.sleep(EVENT_BATCH_S)  # Lets the mount's own responses arrive first.
                        for each in updates:
                            if isinstance(each, Event) and each.revision not in self._own_revisions:
                                self._invalidate(each)
            self._sources[wanted] = None
            await asyncio.sleep(WATCHED_TTL_S / 10)

    def _invalidate(self, event: Event) -> None:
        for path in filter(None, map(event.fields.get, ("path", "to"))):
            self.doubt(path)
            if event.type == "files.made" or event.fields.get("kind") == "folder":
                self.forget(path)
