"""The kv domain's definition: the schema and invariants of the key-value store."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator

from raftos.errors import InvalidInput
from raftos.state.domain import Domain
from raftos.state.domains.kv import contents
from raftos.state.domains.kv.apply import (
    apply_delete,
    apply_delete_prefix,
    apply_expire,
    apply_increment,
    apply_lock,
    apply_put,
    apply_renew,
    apply_touch,
    apply_txn,
    apply_unlock,
    buffer_increment,
    buffer_put,
)
from raftos.state.domains.kv.queries import due, get, holder_of, list_keys, value_of
from raftos.state.domains.kv.types import (
    ANSWERS,
    KEYS,
    LOCKED,
    LOCKS,
    MAX_KEYS,
    MAX_LOCKS,
    MAX_VALUE_BYTES,
    Delete,
    DeletePrefix,
    Expire,
    Get,
    Increment,
    KeyDeleted,
    KeyWritten,
    List,
    Lock,
    LockFreed,
    LockTaken,
    MoveValues,
    Put,
    Renew,
    Touch,
    Txn,
    TxnPut,
    Unlock,
    check_key,
)
from raftos.state.tally import ROW_BYTES, Tally

SCHEMA = """
CREATE TABLE IF NOT EXISTS kv (
    key TEXT PRIMARY KEY,
    version INTEGER NOT NULL,
    revision INTEGER NOT NULL,
    expires_ms INTEGER,
    value BLOB NOT NULL
) STRICT, WITHOUT ROWID;
CREATE INDEX IF NOT EXISTS kv_expiry ON kv (expires_ms) WHERE expires_ms IS NOT NULL;
"""

_STRAY = "SELECT key FROM kv_values LEFT JOIN kv USING (key) WHERE kv.value IS NOT x''"
_KEPT_BYTES = "SELECT ifnull(sum(? + length(key) + length(value)), 0) FROM kv"


def kept_bytes(db: sqlite3.Connection) -> int:
    """Compute how much the keys and their values count towards `state.bytes`."""
    (size_bytes,) = db.execute(_KEPT_BYTES, (ROW_BYTES,)).fetchone()
    if contents.are_separate(db):
        size_bytes += db.execute("SELECT ifnull(sum(length(value)), 0) FROM kv_values").fetchone()[0]
    return int(size_bytes)


def check(db: sqlite3.Connection) -> Iterator[str]:
    """Yield a message for each violated invariant of the key-value tables."""
    counts = {KEYS: 0, LOCKS: 0}
    for key, size_bytes, version, revision, expires_ms in db.execute(
        "SELECT key, length(value), version, revision, expires_ms FROM kv"
    ):
        counts[LOCKS if key.startswith(LOCKED) else KEYS] += 1
        try:
            check_key(key)
        except InvalidInput as error:
            yield error.message
        if size_bytes > MAX_VALUE_BYTES:
            yield f"the value of {key!r} is too large"
        if version < 1 or revision < version:
            yield f"{key!r} is at version {version} of revision {revision}"
        if expires_ms is not None and expires_ms < 1:
            yield f"{key!r} expires at {expires_ms}"
    for (key,) in db.execute(_STRAY) if contents.are_separate(db) else ():
        yield f"the large value of {key!r} is not in use"
    for name, count in counts.items():
        [(tallied,)] = db.execute("SELECT value FROM tallies WHERE name = ?", (name,))
        if count != tallied:
            yield f"{tallied} {name} are counted, {count} are stored"


def _stores(command: Put | Txn) -> bool:
    """Whether a command writes a value."""
    return isinstance(command, Put) or any(isinstance(write, TxnPut) for write in command.writes)


DOMAIN = Domain(
    name="kv",
    schema=SCHEMA,
    commands={
        Put: apply_put,
        Increment: apply_increment,
        Delete: apply_delete,
        DeletePrefix: apply_delete_prefix,
        Txn: apply_txn,
        Touch: apply_touch,
        Lock: apply_lock,
        Renew: apply_renew,
        Unlock: apply_unlock,
        Expire: apply_expire,
        MoveValues: contents.apply_move,
    },
    buffered={apply_put: buffer_put, apply_increment: buffer_increment},
    queries={Get: get, List: list_keys},
    answers=ANSWERS,
    events=(KeyWritten, KeyDeleted, LockTaken, LockFreed),
    contents={KeyWritten: value_of, LockTaken: holder_of},
    tallies={KEYS: Tally(MAX_KEYS), LOCKS: Tally(MAX_LOCKS)},
    kept_bytes=kept_bytes,
    grows={Put: lambda _: True, Increment: lambda _: True, Txn: _stores},
    due=due,
    check=check,
)
