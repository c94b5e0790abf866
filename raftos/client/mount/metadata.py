"""The cache of folder listings. A listing is used for TTL_S, and the mount's own changes update it.

A name that the listing lacks is looked up in the cluster, so a new file can be opened immediately.
"""

from __future__ import annotations

import threading
import time
from dataclasses import dataclass, field
from posixpath import split

from raftos.client.mount.store import Entry, Store
from raftos.errors import NotFound
from raftos.state.domains.files import Attributes, Mkdir

TTL_S = 1.0


@dataclass
class Listing:
    attributes: Attributes
    until_s: float
    entries: dict[str, Entry] = field(default_factory=dict)
    is_complete: bool = True
    is_lasting: bool = False
    """Whether the folder is known to outlast its last entry."""


class Metadata:
    """Thread-safe. Methods raise RaftosError."""

    def __init__(self, store: Store, root: str) -> None:
        self._store, self._root = store, root
        self._lock = threading.Lock()
        self._listings: dict[str, Listing] = {}
        """In the order in which they expire."""
        self._changes = 0

    def listing(self, path: str, *, whole: bool = False) -> Listing:
        """Without `whole`, only the first page is loaded. Raises NotFound."""
        with self._lock:
            while (oldest := next(iter(self._listings), None)) and self._listings[
                oldest
            ].until_s < time.monotonic():
                del self._listings[oldest]
            known, changes = self._listings.get(path), self._changes
        if known is not None and (known.is_complete or not whole):
            return known
        page = self._store.list_page(path)
        listing = Listing(page.attributes or Attributes(), 0.0)
        while True:
            for each in page.items:
                entry = Entry.of_file(each) if each.version else Entry(True, each.modified_ms * 10**6)
                listing.entries[each.name.removesuffix("/")] = entry
            if not (page.more and whole):
                break
            page = self._store.list_page(path, page.items[-1].name)
        listing.is_complete, listing.until_s = not page.more, time.monotonic() + TTL_S
        with self._lock:
            if changes == self._changes:  # Otherwise it may lack one of the mount's own changes.
                self._listings.pop(path, None)
                self._listings[path] = listing
        return listing

    def find(self, path: str) -> Entry | None:
        """The entry at a path; a folder's has its attributes."""
        parent, name = split(path)
        try:
            entry = self.listing(parent).entries.get(name) if path != self._root else Entry(True, 0)
            if entry is None and (entry := self._store.find(path)) is not None:
                self.forget(parent, only_if_complete=True)
            if entry is None or not entry.is_folder:
                return entry
            attributes = self.listing(path).attributes
        except NotFound:
            return None
        return Entry(
            True, entry.mtime_ns if attributes.mtime_ns is None else attributes.mtime_ns, attributes.mode
        )

    def update(self, path: str, entry: Entry | None) -> None:
        """Record the entry that is now at a path, or that there is none."""
        parent, name = split(path)
        with self._lock:
            self._changes += 1
            self._listings.pop(path, None)
            if (listing := self._listings.get(parent)) is None:
                return
            if entry is None:
                listing.entries.pop(name, None)
            else:
                listing.entries[name] = entry

    def forget(self, path: str, *, only_if_complete: bool = False) -> None:
        """Drop the listing of one folder."""
        with self._lock:
            self._changes += 1
            if (listing := self._listings.get(path)) and (listing.is_complete or not only_if_complete):
                del self._listings[path]

    def clear(self) -> None:
        with self._lock:
            self._changes += 1
            self._listings.clear()

    def keep_parent(self, path: str) -> None:
        """Call it before an entry leaves its folder: an implicit folder would vanish with its last entry."""
        parent = split(path)[0]
        if parent != "/" and not (listing := self.listing(parent)).is_lasting and len(listing.entries) <= 1:
            self._store.submit(Mkdir(parent))
            listing.is_lasting = True
