"""Byte-range locks of files.

A mount that locks files is a **holder**, and renews the cluster lock `mounts/ID`. Once that has expired, a
conflicting request evicts the holder with all its ranges, which invalidates its fencing token. A holder that
returns before then has lost nothing.
"""

from __future__ import annotations

import sqlite3
from bisect import bisect_left
from collections.abc import Iterator, Sequence
from hashlib import sha256
from typing import Any

import msgspec

from raftos.errors import Denied, LimitReached
from raftos.state.command import Ok, Rejected, Result
from raftos.state.domain import Context
from raftos.state.domains.files.tree import ID_BITS, find
from raftos.state.domains.inodes.rows import inode_at, path_to, subject_of
from raftos.state.domains.inodes.types import (
    LOCK_TTL_MS,
    LOCKS_LOST,
    MAX_LOCKS,
    NEW_NUMBERS,
    InodeLock,
    LockedRange,
    LockInode,
)
from raftos.state.domains.kv import LOCKED, Lock, Renew
from raftos.state.domains.kv.apply import apply_lock, apply_renew
from raftos.state.tally import ROW_BYTES, STATE_BYTES

IDLE_MS = 7 * 24 * 3_600_000
"""A holder that is unresponsive for this long is evicted without a conflict."""

# The limits of all other locks on a file, which bound the work of a command.
MAX_HOLDERS = 1_000
MAX_RANGES_BYTES = 512 << 10


_LOCKS = """
SELECT token, name, sequence, ranges FROM inode_locks JOIN inode_holders USING (token)
WHERE number = ? ORDER BY token
"""
_HELD = f"SELECT count(*), ifnull(sum({ROW_BYTES} + length(ranges)), 0) FROM inode_locks"  # noqa: S608
_IDLE = "SELECT token FROM inode_holders WHERE seen_ms < ? ORDER BY token LIMIT 2"
_decode = msgspec.msgpack.Decoder(list[LockedRange]).decode


def require_token(db: sqlite3.Connection, token: int) -> None:
    """Raise Denied if a fencing token is given, and its holder was evicted."""
    if token and not db.execute("SELECT 1 FROM inode_holders WHERE token = ?", (token,)).fetchone():
        raise Denied(LOCKS_LOST)


def apply_lock_inode(db: sqlite3.Connection, command: LockInode, context: Context) -> Result:
    """Replace a mount's locked ranges in a file and renew its lease, or report a conflicting range."""
    require_token(db, command.token)
    name = "mounts/" + sha256(command.holder.encode()).hexdigest()[:24]
    [token] = db.execute("SELECT token FROM inode_holders WHERE name = ?", (name,)).fetchone() or [0]
    inode = inode_at(db, find(db, command.path))
    inode = inode if inode and inode.number == command.number else None
    rows = db.execute(_LOCKS, (command.number,)).fetchall()
    own = next((row[2:] for row in rows if row[0] == token), None)
    if not (inode or own or _is_deleted(db, command.number, context)):
        return Ok(InodeLock(token))  # The caller is authorized only for the path that it named.
    expired = []
    exclusive = [each for each in command.ranges if each.exclusive]
    for other, other_name, _, blob in rows:
        if other != token and (blocker := _conflict(command.ranges, exclusive, _decode(blob))):
            if _lease(db, other_name):
                return Ok(InodeLock(0, blocker, inode))
            expired.append(other)
    if command.test or not (token or command.ranges) or (own and own[0] > command.sequence):
        return Ok(InodeLock(token, None, inode))
    if command.ranges and not own and _held(db, token)[0] >= MAX_LOCKS:
        raise LimitReached(f"a mount can lock at most {MAX_LOCKS} files; release some")
    blob = msgspec.msgpack.encode(command.ranges)
    if command.ranges and len(blob) > len(own[1] if own else b""):
        expired += _make_room(db, [row for row in rows if row[0] != token])
    renewed = _renew(db, name, command.author, context)
    if isinstance(renewed, Rejected):
        return renewed
    if not token:
        token = context.revision
        expired += [idle for (idle,) in db.execute(_IDLE, (context.time_ms - IDLE_MS,))]
        context.counts[STATE_BYTES] += ROW_BYTES
    for other in dict.fromkeys(expired):
        _evict(db, other, context)
    db.execute(
        "REPLACE INTO inode_holders (token, name, seen_ms) VALUES (?, ?, ?)", (token, name, context.time_ms)
    )
    _store(db, command, token, own[1] if own else b"", blob, context)
    return Ok(InodeLock(token, None, inode))


def _store(
    db: sqlite3.Connection, command: LockInode, token: int, before: bytes, blob: bytes, context: Context
) -> None:
    """Replace a holder's encoded ranges in a file, `before`, with `blob`."""
    if before:
        db.execute("DELETE FROM inode_locks WHERE number = ? AND token = ?", (command.number, token))
        context.counts[STATE_BYTES] -= ROW_BYTES + len(before)
    if command.ranges:
        db.execute(
            "INSERT INTO inode_locks (number, token, sequence, ranges) VALUES (?, ?, ?, ?)",
            (command.number, token, command.sequence, blob),
        )
        context.counts[STATE_BYTES] += ROW_BYTES + len(blob)


def _is_deleted(db: sqlite3.Connection, number: int, context: Context) -> bool:
    """Whether a number is of no present file, and cannot be predicted for a later one. 0 counts too."""
    is_past = number < context.revision << ID_BITS or number in NEW_NUMBERS
    return is_past and not path_to(db, subject_of(db, number))


def _make_room(db: sqlite3.Connection, others: list[Any]) -> list[int]:
    """Return the expired holders to evict if a file has too many locks. Raises LimitReached if none."""
    if len(others) < MAX_HOLDERS and sum(len(blob) for *_, blob in others) < MAX_RANGES_BYTES:
        return []
    if expired := [token for token, name, _, _ in others if not _lease(db, name)]:
        return expired
    raise LimitReached("this file has too many locks; release some")


def _conflict(
    wanted: Sequence[LockedRange], exclusive: Sequence[LockedRange], held: Sequence[LockedRange]
) -> LockedRange | None:
    """The first held range that conflicts. `exclusive` has the exclusive ones of the sorted `wanted`."""
    for each in held:
        rivals = wanted if each.exclusive else exclusive
        index = bisect_left(rivals, each.start, key=lambda span: span.end)
        if index < len(rivals) and rivals[index].start <= each.end:
            return each
    return None


def _lease(db: sqlite3.Connection, name: str) -> int:
    """The token of a holder's cluster lock; 0 once that has expired."""
    row = db.execute("SELECT revision FROM kv WHERE key = ?", (LOCKED + name,)).fetchone()
    return int(row[0]) if row else 0


def _renew(db: sqlite3.Connection, name: str, author: str, context: Context) -> Result:
    """Renew a holder's cluster lock, or acquire it if it has expired."""
    if lease := _lease(db, name):
        return apply_renew(db, Renew(name, lease, LOCK_TTL_MS), context)
    return apply_lock(db, Lock(name, author.encode(), LOCK_TTL_MS), context)


def _held(db: sqlite3.Connection, token: int) -> tuple[int, int]:
    """Return how many files a holder has locked, and the size of those rows in bytes."""
    [(rows, size_bytes)] = db.execute(f"{_HELD} WHERE token = ?", (token,))
    return rows, size_bytes


def _evict(db: sqlite3.Connection, token: int, context: Context) -> None:
    """Delete a holder and all its locks, which invalidates its fencing token."""
    rows, size_bytes = _held(db, token)
    context.expect_rows(rows)
    db.execute("DELETE FROM inode_locks WHERE token = ?", (token,))
    db.execute("DELETE FROM inode_holders WHERE token = ?", (token,))
    context.counts[STATE_BYTES] -= ROW_BYTES + size_bytes


def kept_bytes(db: sqlite3.Connection) -> int:
    """Return how many bytes the file locks add to the state size."""
    [(holders,)] = db.execute("SELECT count(*) FROM inode_holders")
    return int(holders * ROW_BYTES + db.execute(_HELD).fetchone()[1])


def check(db: sqlite3.Connection) -> Iterator[str]:
    """Yield a message for each pair of mounts with conflicting locks."""
    pairs = """SELECT number, a.ranges, b.ranges FROM inode_locks AS a JOIN inode_locks AS b USING (number)
        WHERE a.token < b.token"""
    for number, first, second in db.execute(pairs):
        ours = _decode(first)
        if _conflict(ours, [each for each in ours if each.exclusive], _decode(second)):
            yield f"two mounts hold conflicting locks on inode {number}"
