"""Reads many keys as of one revision, although pages are read at different ones and events may lack values.

A replayed put has no value if its key has changed again. That key is **unknown** until the later change
arrives, and so is the state at every revision in between.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Protocol

from raftos.client.following import AsyncFollowing, Bookmark, Interruption, StreamItem
from raftos.client.kv.types import Item, KeyChange, KeyPage
from raftos.errors import InvalidInput
from raftos.state.domains.kv.types import LOCKED


class KeySource(Protocol):
    """The part of `client.kv` that reads."""

    async def page(self, prefix: str, *, cursor: str | None = None) -> KeyPage: ...

    def watch(
        self, key: str, *, prefix: bool, since: int, values: bool, give_up_s: float | None = None
    ) -> AsyncFollowing[KeyChange]: ...


class UnknownKeys:
    """True while the changes so far leave a key unknown."""

    def __init__(self) -> None:
        self._keys: set[str] = set()

    def __bool__(self) -> bool:
        return bool(self._keys)

    def note(self, change: KeyChange) -> bool:
        """Record a change, and return whether it shows the key's value or its deletion."""
        if change.kind != "put" or change.value is not None:
            self._keys.discard(change.key)
            return True
        if not change.key.startswith(LOCKED):  # Its later change may be a lock's, which has no such event.
            self._keys.add(change.key)
        return False


def changes_in(updates: Sequence[StreamItem[KeyChange]]) -> Iterator[KeyChange]:
    """Yield the key changes among a stream's items."""
    return (item for item in updates if not isinstance(item, Bookmark | Interruption))


async def read_all(kv: KeySource, prefix: str, give_up_s: float | None) -> tuple[KeyPage, set[str]]:
    """Return the keys in one page, and those that changed meanwhile, whose expiry may be outdated.

    It replays the events from the first page's revision to the last page's, and on until no key is unknown.
    """
    page = await kv.page(prefix)
    revision = page.revision
    is_filtered = page.is_filtered
    items = {item.key: item for item in page.items}
    while page.cursor is not None:
        page = await kv.page(prefix, cursor=page.cursor)
        is_filtered = is_filtered or page.is_filtered
        items.update({item.key: item for item in page.items})
    unknown = UnknownKeys()
    replayed = set()
    following = kv.watch(prefix, prefix=True, since=revision, values=True, give_up_s=give_up_s)
    try:
        while revision < page.revision or unknown:
            if not (updates := await following.news()):
                raise InvalidInput("this client is closed; open a new one")
            for change in changes_in(updates):
                listed = items.get(change.key)
                # A page may have been read after the change.
                if (listed is None or listed.revision < change.revision) and unknown.note(change):
                    _apply(items, change)
                    replayed.add(change.key)
            revision = following.position or revision
    finally:
        await following.aclose()
    return KeyPage([items[key] for key in sorted(items)], None, revision, is_filtered=is_filtered), replayed


def _apply(items: dict[str, Item], change: KeyChange) -> None:
    """Apply a change to the keys that were read, keeping a rewritten key's expiry."""
    before = items.pop(change.key, None)
    if change.version is not None and change.value is not None:
        expires_ms = before.expires_ms if before else None
        items[change.key] = Item(change.key, change.version, change.revision, change.value, expires_ms)
