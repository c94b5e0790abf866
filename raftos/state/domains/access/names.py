"""The names of removed users, and the data that a name's `{user}` grants reach.

A new user must not inherit what an earlier holder of the name left. The prefixes that hold such data, or that
were transferred to another user, are **withheld**: no `{user}` grant that overlaps one applies, until an
admin releases the name.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable
from itertools import count
from typing import NamedTuple

import msgspec

from raftos.levels import (
    MOVED_PAST_SINCE,
    PRIVATE_SINCE,
    REPLICATED_SINCE,
    TEAMS_SINCE,
    WITHHELD_INSTANCES_SINCE,
)
from raftos.state.domains.files import tree
from raftos.state.tally import enabled_level

_AFTER_EVERY_NAME = "\U0010ffff" * 2
_COLUMNS = {
    "kv": ("kv", "key"),
    "etcd": ("etcd_rows", "key"),  # With past revisions, which can be read until they are compacted.
    "secret": ("secrets", "name"),
    "chat": ("chat_rooms", "room"),
    "ledger": ("ledger_accounts", "name"),
    "service": ("services", "name"),
    "trigger": ("triggers", "name"),
}
_LIVE_ETCD_KEY = """
SELECT 1 FROM etcd_rows WHERE key BETWEEN ? AND ? AND until = 9223372036854775807 AND version > 0
"""
_RETIRED = """
SELECT 1 FROM file_versions WHERE retired_path = ?1 OR (retired_path > ?1 || '/' AND retired_path < ?1 || '0')
"""
_IN_TRASH = """
SELECT 1 FROM file_trash WHERE substr(path || '/', 1, length(?1)) = ?1
    OR substr(?1, 1, length(path) + 1) = path || '/'
"""


class RemovedUser(NamedTuple):
    holder: int
    """The number of the name's current or next holder. The first is 1."""
    former: int
    """The number of the last removed holder."""
    policies: list[str]
    """That holder's policies."""
    withheld: tuple[str, ...] = ()
    """Compiled prefixes, as in `Grants`."""
    reused_revision: int = 0
    """When the current holder was created: earlier chat messages are not its own. 0 once it has inherited."""


_decode = msgspec.msgpack.Decoder(RemovedUser).decode


def removed(db: sqlite3.Connection, name: str) -> RemovedUser | None:
    """Return the record of a removed user of this name, or None."""
    if enabled_level(db) < TEAMS_SINCE:
        return None
    row = db.execute("SELECT record FROM removed_users WHERE name = ?", (name,)).fetchone()
    return _decode(row[0]) if row else None


def save(db: sqlite3.Connection, name: str, record: RemovedUser) -> None:
    """Store the record of a removed user's name."""
    fields = record if record.reused_revision else record[:-1]  # Levels up to 12 do not store that field.
    db.execute(
        "REPLACE INTO removed_users (name, record) VALUES (?, ?)", (name, msgspec.msgpack.encode(fields))
    )


def remember(db: sqlite3.Connection, name: str, policies: list[str]) -> None:
    """Record that the user of this name was removed, and reserve the number of the name's next holder."""
    earlier = removed(db, name)
    former = earlier.holder if earlier else 1
    numbered = ((number, f"{name}#{number}") for number in count(former + 1))
    holder = next(number for number, taken in numbered if not (is_user(db, taken) or removed(db, taken)))
    save(db, name, RemovedUser(holder, former, policies))


def is_user(db: sqlite3.Connection, name: str) -> bool:
    return db.execute("SELECT 1 FROM users WHERE name = ?", (name,)).fetchone() is not None


def holder_name(db: sqlite3.Connection, principal: str) -> str:
    """Return the principal as contracts see it: `user:NAME#2` for the second holder of a name."""
    kind, _, name = principal.partition(":")
    record = removed(db, name) if kind == "user" else None
    return f"{principal}#{record.holder}" if record and record.holder > 1 else principal


def is_holder_name(db: sqlite3.Connection, name: str) -> bool:
    """Whether contracts would take a user of this name for a later holder of another name."""
    base, _, number = name.rpartition("#")
    return number.isdigit() and removed(db, base) is not None


def has_withheld_rooms(db: sqlite3.Connection, name: str) -> bool:
    """Whether rooms had this name before `personal` granted any, so that they may be other people's."""
    if enabled_level(db) < PRIVATE_SINCE:
        return False
    return db.execute("SELECT 1 FROM withheld_rooms WHERE name = ?", (name,)).fetchone() is not None


def release_rooms(db: sqlite3.Connection, name: str) -> bool:
    """Let `personal` grant a name's rooms, and return whether they were withheld."""
    if not has_withheld_rooms(db, name):
        return False
    db.execute("DELETE FROM withheld_rooms WHERE name = ?", (name,))
    return True


def overlaps(prefix: str, others: Iterable[str]) -> bool:
    """Whether a compiled prefix covers one of the others, or is covered by one."""
    return any(prefix.startswith(each) or each.startswith(prefix) for each in others)


def has_data(db: sqlite3.Connection, prefix: str) -> bool:
    """Whether a compiled prefix covers data that the next holder of a name must not get."""
    return count_under(db, prefix, 1, instances_since=WITHHELD_INSTANCES_SINCE) > 0


def has_current_data(db: sqlite3.Connection, prefix: str) -> bool:
    """Like `has_data`, without deleted files and past etcd revisions."""
    kind, _, start = prefix.partition(":")
    if kind == "files":
        spot = tree.find(db, start.removesuffix("/"))
        return bool(spot.folder.files if spot.folder else spot.exists)
    if kind == "etcd":
        first = start.encode("latin-1")
        return db.execute(_LIVE_ETCD_KEY, (first, first + b"\xff" * 8)).fetchone() is not None
    return has_data(db, prefix)


def count_under(
    db: sqlite3.Connection, prefix: str, limit: int, *, instances_since: int = REPLICATED_SINCE
) -> int:
    """Count the items that a compiled prefix covers, up to `limit`. Restorable files count as one.

    Replicated instances share the grants of keys, and count from the level `instances_since`.
    """
    kind, _, start = prefix.partition(":")
    if kind == "files":
        spot = tree.find(db, start.removesuffix("/") or "/")
        files = spot.folder.files if spot.folder else int(spot.exists)
        return min(limit, files or int(_has_retained_files(db, start)))
    bounds: tuple[str, str] | tuple[bytes, bytes] = (start, start + _AFTER_EVERY_NAME)
    if kind == "etcd":
        bounds = (start.encode("latin-1"), start.encode("latin-1") + b"\xff" * 8)
    elif start.endswith("\0"):
        bounds = (start[:-1], start[:-1])
    total = _count_between(db, *_COLUMNS[kind], bounds, limit)
    if kind == "kv" and enabled_level(db) >= instances_since:
        total += _count_between(db, "replicated_instances", "name", bounds, limit - total)
    return total


def _has_retained_files(db: sqlite3.Connection, folder: str) -> bool:
    """Whether a grant on a folder gives deleted files, or old versions of files that have left it."""
    if db.execute(_IN_TRASH, (folder,)).fetchone():
        return True
    if enabled_level(db) < MOVED_PAST_SINCE:
        return False
    return db.execute(_RETIRED, (folder.removesuffix("/"),)).fetchone() is not None


def _count_between(
    db: sqlite3.Connection, table: str, column: str, bounds: Iterable[str | bytes], limit: int
) -> int:
    """Count the distinct values of a column between two inclusive bounds, up to `limit`."""
    found = f"SELECT DISTINCT {column} FROM {table} WHERE {column} BETWEEN ? AND ? LIMIT ?"  # noqa: S608
    return int(db.execute(f"SELECT count(*) FROM ({found})", (*bounds, limit)).fetchone()[0])  # noqa: S608
