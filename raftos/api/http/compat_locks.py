"""Lock events as changes of the keys `lock/NAME`, which is how the first release's clients watch locks.

The state stores `kv.locked` and `kv.unlocked`. The key events are derived from them when they are served.
"""

from __future__ import annotations

from typing import Any

from raftos.state.command import tag_of
from raftos.state.domains.kv import LOCKED, KeyDeleted, KeyWritten, LockFreed, LockTaken

WRITTEN = tag_of(KeyWritten)
DELETED = tag_of(KeyDeleted)
TAKEN = tag_of(LockTaken)
FREED = tag_of(LockFreed)
KEY_EVENTS = frozenset({WRITTEN, DELETED})
LOCK_EVENTS = frozenset({TAKEN, FREED})


def as_key_event(event: dict[str, Any]) -> dict[str, Any]:
    """Return the key event for one of `LOCK_EVENTS`."""
    key = LOCKED + event["name"]
    if event["type"] == TAKEN:
        return {"type": WRITTEN, "key": key, "version": 1}
    return {"type": DELETED, "key": key, "expired": event["expired"]}
