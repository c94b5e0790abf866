"""Lock events as changes of the keys `lock/NAME`, which is how the first release's clients watch locks.

The state stores `kv.locked` and `kv.unlocked`. The key events are derived from them when they are served.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Sequence
from typing import Any

import msgspec

from raftos.state.command import tag_of
from raftos.state.domains.kv import LOCKED, KeyDeleted, KeyWritten, LockFreed, LockTaken
from raftos.state.domains.kv.queries import holder_of
from raftos.state.events import EventBatch

WRITTEN, DELETED = tag_of(KeyWritten), tag_of(KeyDeleted)
TAKEN, FREED = tag_of(LockTaken), tag_of(LockFreed)
KEY_EVENTS = frozenset({WRITTEN, DELETED})
LOCK_EVENTS = frozenset({TAKEN, FREED})


def as_key_event(event: dict[str, Any]) -> dict[str, Any]:
    """The key event for one of `LOCK_EVENTS`."""
    key = LOCKED + event["name"]
    if event["type"] == TAKEN:
        return {"type": WRITTEN, "key": key, "version": 1}
    return {"type": DELETED, "key": key, "expired": event["expired"]}


def with_holders(db: sqlite3.Connection, entries: Sequence[EventBatch]) -> list[EventBatch]:
    """Live entries with the values of their new locks, which the command `kv.lock` does not pass along."""
    completed = []
    for entry in entries:
        contents = [
            holder_of(db, event, revision) if content is None and event["type"] == TAKEN else content
            for (revision, event), content in zip(
                msgspec.msgpack.decode(entry.body), entry.contents, strict=True
            )
        ]
        completed.append(entry._replace(contents=contents))
    return completed
