"""Fingerprints the entries of both sides, and reads a local file only if a decision depends on it.

A file's fingerprint is its SHA-256. An unread local file has a **stamp** of its size and time instead, and a
multipart upload, which has no SHA-256, has its version.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Sequence
from contextlib import suppress
from hashlib import file_digest
from pathlib import Path

from raftos.client.core import Core
from raftos.client.files.dir_sync.decision import ABSENT, FOLDER, UNSEEN, Seen, resolve_intent
from raftos.client.files.dir_sync.listing import Listing
from raftos.client.files.hash_cache import HashCache
from raftos.client.files.salvage import has_contents
from raftos.client.files.trees import TreeEntry, batches

HASHED_AT_ONCE = 64
SMALL_BYTES = 2**20
"""Smaller files share one job of the thread pool, and are cheap to read once more before their upload."""
STAMP = "stamp "
LINK = "link "


def stamp_of(entry: TreeEntry | None) -> str:
    return ABSENT if entry is None else f"{STAMP}{entry.size_bytes} {entry.attributes.mtime_ns}"


def version_of(entry: TreeEntry | None) -> str:
    """Return a text that changes when a file is written again, even with the same contents."""
    if entry is None or entry.is_folder:
        return ""
    return f"{entry.condition} {entry.modified_ms}" if entry.version else stamp_of(entry)


def fingerprint_of(entry: TreeEntry) -> str:
    """Return the fingerprint that a listing gives, without reading a file."""
    if entry.is_folder:
        return FOLDER
    if entry.sha256:
        return LINK + entry.sha256 if entry.is_link else entry.sha256
    return f"version {entry.version} {entry.modified_ms}" if entry.version else stamp_of(entry)


def sha256_of(file: Path) -> str:
    """Return a file's SHA-256; empty if it is unreadable, which its transfer reports."""
    with suppress(OSError), file.open("rb", buffering=0) as opened:
        return file_digest(opened, "sha256").hexdigest()
    return ""


class Comparison:
    """The fingerprints of both sides, and a copy of the record, by name."""

    def __init__(self, listing: Listing, seen: dict[str, Seen], cache: HashCache) -> None:
        """Take the fingerprints that need no reading. Blocks."""
        self.listing = listing
        self._cache = cache
        # A dictionary that starts with all its keys leaves no smaller tables behind as garbage.
        self.local = dict.fromkeys(listing.local.nodes, ABSENT)
        self._look_up()
        self.stored = dict.fromkeys(listing.stored.nodes, ABSENT)
        for name, entry in listing.stored.nodes.items():
            self.stored[name] = fingerprint_of(entry)
        self.seen = dict(seen)

    async def complete(self, core: Core, *, is_mirror: bool) -> None:
        """Fingerprint the local side, and resolve what an interrupted sync has left in the record."""
        listing = self.listing
        unread = []
        for name, entry in listing.local.nodes.items():
            if self.local[name]:
                continue
            self.local[name] = fingerprint_of(entry)
            if not (entry.is_folder or entry.is_link) and self._needs_digest(name, is_mirror):
                unread.append(name)
        await self._hash(unread)
        for name, seen in self.seen.items():
            if seen.changing:
                self.seen[name] = self._resolve(name, seen)
            elif seen.local.startswith(STAMP) and seen.local == stamp_of(listing.local.nodes.get(name)):
                self.seen[name] = Seen(self.local[name], seen.stored, seen.mode)
        for name, entry in listing.stored.nodes.items():
            if not (entry.sha256 or entry.is_folder):
                await self._compare_multipart(core, name)

    def _look_up(self) -> None:
        """Take the digests that the cache has. Blocks."""
        names = {entry.signature: name for name, entry in self.listing.local.nodes.items() if entry.signature}
        for name, digest in self._cache.find(names):
            self._set_digest(name, digest)

    def _set_digest(self, name: str, digest: str) -> None:
        stored = self.listing.stored.nodes.get(name)
        # One copy of the text saves memory.
        self.local[name] = stored.sha256 if stored is not None and stored.sha256 == digest else digest

    def _resolve(self, name: str, seen: Seen) -> Seen:
        is_local = seen.changing == "local"
        entry = (self.listing.local if is_local else self.listing.stored).nodes.get(name)
        return resolve_intent(
            seen,
            (self.local if is_local else self.stored).get(name, ABSENT),
            None if is_local else stamp_of(entry),
            mode=None if entry is None else entry.attributes.mode,
            version=version_of(entry),
        )

    def _needs_digest(self, name: str, is_mirror: bool) -> bool:
        listing = self.listing
        size_bytes = listing.local.nodes[name].size_bytes
        stored = listing.stored.nodes.get(name)
        if name in listing.unsettled:
            return False
        if stored is not None and not stored.is_folder and stored.size_bytes == size_bytes:
            return True
        if listing.options.direction == "up":
            return size_bytes < SMALL_BYTES and not is_mirror
        seen = self.seen.get(name, UNSEEN)
        has_recorded_digest = bool(seen.local) and not seen.local.startswith(STAMP)
        return size_bytes < SMALL_BYTES or has_recorded_digest or seen.changing == "local"

    async def _hash(self, names: Sequence[str]) -> None:
        nodes = self.listing.local.nodes

        def read(batch: Sequence[str]) -> None:
            for name in batch:
                self.listing.check_open(name)  # A later writer changes the times.
                if digest := sha256_of(self.listing.local_path(name)):
                    self._cache.put(nodes[name].signature, digest)
                    self._set_digest(name, digest)

        small = [name for name in names if nodes[name].size_bytes < SMALL_BYTES]
        large = [name for name in names if nodes[name].size_bytes >= SMALL_BYTES]
        for batch in batches(small, HASHED_AT_ONCE):
            await asyncio.to_thread(read, batch)
        for batch in batches(large, os.cpu_count() or 1):
            await asyncio.gather(*(asyncio.to_thread(read, [name]) for name in batch))

    async def _compare_multipart(self, core: Core, name: str) -> None:
        """Record a stored file without a SHA-256 as synced, if the local one has its chunks."""
        listing = self.listing
        ours = listing.local.nodes.get(name)
        if ours is None or ours.is_folder or ours.is_link:
            return
        seen = self.seen.get(name, UNSEEN)
        equal = Seen(self.local[name], self.stored[name], seen.mode)
        if seen == equal or ours.size_bytes != listing.stored.nodes[name].size_bytes:
            return
        if await has_contents(core, listing.remote_path(name), listing.local_path(name)):
            self.seen[name] = equal
