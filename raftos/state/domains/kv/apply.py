"""Applies the key-value and lock commands. Each function validates its command fully before it writes."""

from __future__ import annotations

import re
import sqlite3
from collections.abc import Sequence

from raftos.levels import INCREMENT_SINCE, LARGE_VALUES_SINCE
from raftos.state.command import Ok, Rejected, Result
from raftos.state.compat.messages import reworded
from raftos.state.domain import Context
from raftos.state.domains.kv import contents
from raftos.state.domains.kv.contents import MAX_INLINE_BYTES
from raftos.state.domains.kv.types import (
    KEYS,
    LOCKED,
    LOCKS,
    Delete,
    Deleted,
    DeletedMany,
    DeletePrefix,
    Expire,
    Expired,
    Increment,
    Incremented,
    KeyDeleted,
    KeyWritten,
    Lock,
    Locked,
    LockFreed,
    LockTaken,
    Put,
    Renew,
    Touch,
    Touched,
    Txn,
    TxnDelete,
    TxnDeleted,
    TxnDone,
    TxnPut,
    TxnWritten,
    Unlock,
    Unlocked,
    Written,
)
from raftos.state.limits import LEAST_COLUMN, MAX_COLUMN, shown
from raftos.state.row_buffer import RowBuffer
from raftos.state.tally import ROW_BYTES, STATE_BYTES

_LAST_CHARACTER = "\U0010ffff"
_INTEGER = re.compile(rb"(?:\xef\xbb\xbf)?\s*+([+-]?[0-9]{1,19})\s*+")
"""A value from a file or from `echo` may have a byte order mark and a line end."""

NO_LOCK = "(key < 'lock/' OR key >= 'lock0')"
"""The SQL condition for keys that do not begin with `lock/`; `0` is the character after the slash."""

_METADATA = "SELECT version, revision, length(key) + length(value) FROM kv WHERE key = ?"
# A put needs the key's new version and old size back from its one statement. The SQL function `noted` passes
# both to Python in one number, with the size in the low 21 bits. RETURNING, or a separate SELECT, would
# double the time.
_WRITE = """
    INSERT INTO kv (key, version, revision, expires_ms, value) VALUES (?1, 1, ?2, ?3, ?4)
    ON CONFLICT (key) DO UPDATE SET
    version = ifnull(noted(version + 1 << 21 | length(value)), version + 1),
    revision = ?2, expires_ms = ?3, value = ?4
"""
_REWRITE = "UPDATE kv SET version = ?2, revision = ?3, expires_ms = ?4, value = ?5 WHERE key = ?1"
_ROW = "SELECT key, version, revision, expires_ms, value FROM kv WHERE key = ?"
_TOUCH = "UPDATE kv SET expires_ms = ? WHERE key = ?"
_DELETE = "DELETE FROM kv WHERE key = ?"
_DUE = """
    SELECT length(key) + length(value) FROM kv
    WHERE key = ? AND revision = ifnull(?, revision) AND expires_ms <= ?
"""
_KEYS = """
    SELECT key, length(key) + length(value) FROM kv WHERE key >= ? AND key < ? AND {} ORDER BY key LIMIT ?
"""
_DELETE_RANGE = "DELETE FROM kv WHERE key BETWEEN ? AND ? AND {}"


def after(prefix: str) -> str | bytes:
    """Return the exclusive upper bound of the keys that start with `prefix`.

    If no string is such a bound, return a blob, which SQLite sorts after all text.
    """
    stem = prefix.rstrip(_LAST_CHARACTER)
    if not stem:
        return b""
    following = ord(stem[-1]) + 1
    # Skip the surrogates, which UTF-8 cannot encode.
    return stem[:-1] + chr(0xE000 if following == 0xD800 else following)


def missing(key: str) -> Rejected:
    """Return the rejection for a key that does not exist."""
    return Rejected("not_found", f"key {shown(key)} does not exist")


def _value_of(db: sqlite3.Connection, key: str) -> bytes:
    """Return the value of an existing key, whether it is stored inline or separately."""
    return db.execute(_ROW, (key,)).fetchone()[-1] or contents.read(db, key)


def _check_expected(
    db: sqlite3.Connection,
    key: str,
    version: int | None,
    revision: int | None = None,
    value: bytes | None = None,
) -> Rejected | None:
    """Return a `conflict` unless the key has the expected version, revision and value."""
    at_version, at_revision, _ = db.execute(_METADATA, (key,)).fetchone() or (0, 0, 0)
    if version is not None and version != at_version:
        now = f"is at version {at_version}"
        expected = f"not at version {version}" if version else "but was expected not to exist"
    elif revision is not None and revision != at_revision:
        now = f"is of revision {at_revision}"
        expected = f"not of revision {revision}"
    elif value is not None and (not at_version or _value_of(db, key) != value):
        return Rejected("conflict", f"key {shown(key)} does not have the value it was compared with")
    else:
        return None
    seen = now if at_version else "does not exist"
    return Rejected("conflict", f"key {shown(key)} {seen}, {expected}")


def _check_key_quota(db: sqlite3.Connection, context: Context, keys: Sequence[str]) -> Rejected | None:
    """Return a rejection if creating these keys would exceed the key quota.

    If any of them is under `lock/`, held locks also count toward the quota.
    """
    count = context.counts[KEYS]
    if any(key.startswith(LOCKED) for key in keys):
        count += context.counts[LOCKS]
    if count + len(keys) <= context.most[KEYS]:
        return None
    new = sum(db.execute(_METADATA, (key,)).fetchone() is None for key in keys)
    if not new or count + new <= context.most[KEYS]:
        return None
    return Rejected(
        "limit_reached",
        reworded(
            "key_limit",
            "the limit of {count} keys is reached; delete keys, or raise the quota `kv.keys`",
            count=count,
        ),
    )


def _write(context: Context, put: Put | TxnPut) -> int:
    """Store `put.value` under `put.key`, update the usage counters, and return the key's new version."""
    expires_ms = None if put.ttl_ms is None else context.time_ms + put.ttl_ms
    large = put.value if len(put.value) > MAX_INLINE_BYTES and context.level >= LARGE_VALUES_SINCE else None
    context.run(_WRITE, (put.key, context.revision, expires_ms, b"" if large else put.value))
    if context.noted:
        noted = context.noted.pop()
        version = noted >> 21
        replaced_bytes = noted & 0x1F_FFFF
        if large or not replaced_bytes:
            replaced_bytes += contents.replace(context, put.key, large)
        context.counts[STATE_BYTES] += len(put.value) - replaced_bytes
    else:
        version = 1
        if large:
            contents.replace(context, put.key, large)
        context.counts[STATE_BYTES] += ROW_BYTES + len(put.key) + len(put.value)
        if put.key.startswith(LOCKED):
            context.counts[LOCKS] += 1
            context.emit(LockTaken(put.key.removeprefix(LOCKED)), put.value)
            return version
        context.counts[KEYS] += 1
    context.emit(KeyWritten(put.key, version), put.value)
    return version


def _record_deletion(context: Context, key: str, size_bytes: int, *, expired: bool = False) -> None:
    """Finish the deletion of a key or lock, whose row in `kv` had `size_bytes`."""
    if size_bytes <= len(key):
        size_bytes += contents.replace(context, key, None)
    context.counts[STATE_BYTES] -= ROW_BYTES + size_bytes
    if key.startswith(LOCKED):
        context.counts[LOCKS] -= 1
        context.emit(LockFreed(key.removeprefix(LOCKED), expired))
    else:
        context.counts[KEYS] -= 1
        context.emit(KeyDeleted(key, expired))


def apply_put(db: sqlite3.Connection, command: Put, context: Context) -> Result:
    expected = command.expect_version, command.expect_revision or None
    rejected = None if expected == (None, None) else _check_expected(db, command.key, *expected)
    if rejected is None and context.counts[KEYS] + context.counts[LOCKS] >= context.most[KEYS]:
        rejected = _check_key_quota(db, context, [command.key])
    return rejected or Ok(Written(command.key, _write(context, command), context.revision))


def buffer_put(rows: RowBuffer, command: Put, context: Context) -> Ok | None:
    """Apply an unconditional put through the write buffer `rows`; return None if `apply_put` must run.

    Conditional puts, and puts once the key quota is reached, need `apply_put`. The first put of each key goes
    directly to SQLite, to learn the key's version.
    """
    counts = context.counts
    is_conditional = command.expect_version is not None or command.expect_revision
    if is_conditional or counts[KEYS] + counts[LOCKS] >= context.most[KEYS]:
        return None
    key = command.key
    value = command.value
    revision = context.revision
    known = rows.known[_REWRITE]
    expires_ms = None if command.ttl_ms is None else context.time_ms + command.ttl_ms
    if (row := known.get(key)) is None:
        version = _write(context, command)
        known[key] = key, version, revision, expires_ms, value
    else:
        _, version, _, _, replaced = row
        version += 1
        row = stored = key, version, revision, expires_ms, value
        is_large = len(value) > MAX_INLINE_BYTES
        was_large = len(replaced) > MAX_INLINE_BYTES
        if (is_large or was_large) and context.level >= LARGE_VALUES_SINCE:
            if is_large != was_large:
                return None
            stored = (*row[:-1], b"")
            rows.dirty[contents.REWRITE][key] = (key, value)
        known[key] = row
        rows.dirty[_REWRITE][key] = stored
        counts[STATE_BYTES] += len(value) - len(replaced)
        context.emit(KeyWritten(key, version), value)
    return Ok(Written(key, version, revision))


def _sum(value: bytes, by: int) -> int | None:
    """Add `by` to a decimal value. Return None unless both the value and the sum are 64-bit integers."""
    if (found := _INTEGER.fullmatch(value)) and LEAST_COLUMN <= (old := int(found[1])) <= MAX_COLUMN:
        return old + by if LEAST_COLUMN <= old + by <= MAX_COLUMN else None
    return None


def apply_increment(db: sqlite3.Connection, command: Increment, context: Context) -> Result:
    key = command.key
    new_expires_ms = context.time_ms + command.ttl_ms if command.ttl_ms else None
    *_, expires_ms, value = db.execute(_ROW, (key,)).fetchone() or (new_expires_ms, b"0")
    value = value or contents.read(db, key)
    if (number := _sum(value, command.by)) is None:
        problem = "would not fit 64 bits" if _INTEGER.fullmatch(value) else "is not a 64-bit integer"
        return Rejected("conflict", f"the value of key {shown(key)} {problem}; it was not changed")
    put = Put(key, b"%d" % number, ttl_ms=None if expires_ms is None else expires_ms - context.time_ms)
    rejected = _check_key_quota(db, context, [key])
    return rejected or Ok(Incremented(key, number, _write(context, put), context.revision))


def buffer_increment(rows: RowBuffer, command: Increment, context: Context) -> Ok | None:
    """Increment an existing key in the write buffer; return None if `apply_increment` must run."""
    key = command.key
    revision = context.revision
    known = rows.known[_REWRITE]
    if (row := known.get(key) or context.run(_ROW, (key,)).fetchone()) is None:
        return None
    _, version, _, expires_ms, replaced = row
    if len(replaced) > MAX_INLINE_BYTES or (number := _sum(replaced, command.by)) is None:
        return None
    version = version + 1
    value = b"%d" % number
    known[key] = rows.dirty[_REWRITE][key] = key, version, revision, expires_ms, value
    context.counts[STATE_BYTES] += len(value) - len(replaced)
    context.emit(KeyWritten(key, version), value)
    return Ok(Incremented(key, number, version, revision))


def apply_delete(db: sqlite3.Connection, command: Delete, context: Context) -> Result:
    row = db.execute(_METADATA, (command.key,)).fetchone()
    if not row:
        return missing(command.key)
    rejected = _check_expected(db, command.key, command.expect_version, command.expect_revision)
    if rejected is not None:
        return rejected
    db.execute(_DELETE, (command.key,))
    _, _, size_bytes = row
    _record_deletion(context, command.key, size_bytes)
    return Ok(Deleted(command.key, context.revision))


def apply_touch(db: sqlite3.Connection, command: Touch, context: Context) -> Result:
    row = db.execute(_METADATA, (command.key,)).fetchone()
    if not row:
        return missing(command.key)
    rejected = _check_expected(db, command.key, None, command.expect_revision)
    if rejected is not None:
        return rejected
    expires_ms = context.time_ms + command.ttl_ms
    db.execute(_TOUCH, (expires_ms, command.key))
    _, revision, _ = row
    return Ok(Touched(command.key, revision, context.wall_of(expires_ms)))


def apply_delete_prefix(
    db: sqlite3.Connection, command: DeletePrefix, context: Context, *, with_locks: bool = False
) -> Result:
    condition = "TRUE" if with_locks or command.prefix.startswith(LOCKED) else NO_LOCK
    bounds = (command.prefix, after(command.prefix), command.limit + 1)
    found = db.execute(_KEYS.format(condition), bounds).fetchall()
    taken = found[: command.limit]
    if taken:
        db.execute(_DELETE_RANGE.format(condition), (taken[0][0], taken[-1][0]))
    for key, size_bytes in taken:
        _record_deletion(context, key, size_bytes)
    return Ok(DeletedMany(len(taken), more=len(found) > len(taken)))


def apply_txn(db: sqlite3.Connection, command: Txn, context: Context) -> Result:
    rejections = (
        _check_expected(db, each.key, each.version, each.revision, each.value) for each in command.compare
    )
    rejected = next(filter(None, rejections), None) or _check_key_quota(
        db, context, [write.key for write in command.writes if isinstance(write, TxnPut)]
    )
    if rejected is not None:
        return rejected
    results = [_apply_write(db, write, context) for write in command.writes]
    return Ok(TxnDone(context.revision, results))


def _apply_write(
    db: sqlite3.Connection, write: TxnPut | TxnDelete, context: Context
) -> TxnWritten | TxnDeleted:
    """Apply one put or delete of a transaction."""
    if isinstance(write, TxnPut):
        return TxnWritten(write.key, _write(context, write))
    row = db.execute(_METADATA, (write.key,)).fetchone()
    if row:
        db.execute(_DELETE, (write.key,))
        _, _, size_bytes = row
        _record_deletion(context, write.key, size_bytes)
    return TxnDeleted(write.key, deleted=row is not None)


def apply_lock(db: sqlite3.Connection, command: Lock, context: Context) -> Result:
    key = LOCKED + command.name
    if row := db.execute(_METADATA, (key,)).fetchone():
        _, token, _ = row
        return Rejected("conflict", f"lock {shown(command.name)} is held with token {token}")
    if context.counts[LOCKS] >= context.most[LOCKS]:
        return Rejected(
            "limit_reached",
            reworded(
                "lock_limit",
                "the limit of {count} locks is reached; release unused locks",
                count=context.counts[LOCKS],
            ),
        )
    expires_ms = context.time_ms + command.ttl_ms
    context.run(_WRITE, (key, context.revision, expires_ms, command.holder))
    context.counts[LOCKS] += 1
    context.counts[STATE_BYTES] += ROW_BYTES + len(key) + len(command.holder)
    context.emit(LockTaken(command.name))
    return Ok(Locked(command.name, context.revision, context.wall_of(expires_ms)))


def apply_renew(db: sqlite3.Connection, command: Renew, context: Context) -> Result:
    row = db.execute(_METADATA, (LOCKED + command.name,)).fetchone()
    _, token, _ = row or (0, 0, 0)
    if row is None or token != command.token:
        return _not_held(command.name, row)
    expires_ms = context.time_ms + command.ttl_ms
    db.execute(_TOUCH, (expires_ms, LOCKED + command.name))
    return Ok(Locked(command.name, command.token, context.wall_of(expires_ms)))


def apply_unlock(db: sqlite3.Connection, command: Unlock, context: Context) -> Result:
    key = LOCKED + command.name
    row = db.execute(_METADATA, (key,)).fetchone()
    _, token, size_bytes = row or (0, 0, 0)
    if row is None or token != command.token:
        return _not_held(command.name, row)
    db.execute(_DELETE, (key,))
    _record_deletion(context, key, size_bytes)
    return Ok(Unlocked(command.name))


def _not_held(name: str, row: tuple[int, int, int] | None) -> Rejected:
    """Return the rejection for a lock that is free, or that is held with another token."""
    if row is None:
        return Rejected(
            "not_found",
            reworded(
                "lock_not_held", "lock {name} is not held; it has expired or was released", name=shown(name)
            ),
        )
    _, token, _ = row
    return Rejected("conflict", f"lock {shown(name)} is held with token {token}")


def apply_expire(db: sqlite3.Connection, command: Expire, context: Context) -> Result:
    expired = 0
    for seen in command.keys:
        # An increment changes the revision and keeps the TTL, so a busy counter would never expire.
        revision = None if context.level >= INCREMENT_SINCE else seen.revision
        row = db.execute(_DUE, (seen.key, revision, context.time_ms)).fetchone()
        if row:
            db.execute(_DELETE, (seen.key,))
            _record_deletion(context, seen.key, row[0], expired=True)
            expired += 1
    return Ok(Expired(expired))
