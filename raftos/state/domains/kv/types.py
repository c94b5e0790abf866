"""A key-value store for small values, with transactions, TTLs and locks.

A key is 1 to 1024 bytes of UTF-8 without control characters; keys are ordered by their bytes. A value is up
to 1 MiB. Every write gives the key a new `version`, which counts from 1 for each key and restarts after a
deletion, and the cluster's `revision` of that write, which never repeats.

| a key that  | put                | delete        | TTL has passed                    |
|-------------|--------------------|---------------|-----------------------------------|
| is missing  | exists, version 1  | `not_found`   | -                                 |
| exists      | version rises by 1 | is missing    | the leader proposes `kv.expire`   |

`expect_version` makes a put or a delete conditional; 0 means "must not exist". Use `expect_revision` to tell
a recreated key from the old one. A put without `ttl_ms` clears an earlier TTL. Keys expire only by command: a
key stays readable until `kv.expire` is applied. A key that has got a new TTL in between survives.

A **lock** NAME is the key `lock/NAME`. It exists while the lock is held, and the revision that wrote it is
the holder's fencing token. `kv.lock`, `kv.renew` and `kv.unlock` write these keys, and from level 3 on the
ordinary commands can too. A prefix shorter than `lock/` skips them. Transactions may compare them. Locks have
their own quota and can be acquired while the state is full, because a client may need one to free space.
"""

from __future__ import annotations

from typing import Annotated, ClassVar

import msgspec

from raftos.errors import InvalidInput, TooLarge
from raftos.levels import COUNTER_TTL_SINCE, FIRST_LEVEL, INCREMENT_SINCE, LARGE_VALUES_SINCE, LOCK_KEYS_SINCE
from raftos.state.command import MAX_ROWS, Answers, Command, Event, Query, described
from raftos.state.compat.messages import reworded
from raftos.state.features import since as since_level
from raftos.state.limits import LEAST_COLUMN, MAX_COLUMN, check_count, check_name, check_number, check_text

MAX_KEY_BYTES = 1024
MAX_VALUE_BYTES = 1024 * 1024
MAX_TTL_MS = 10 * 365 * 24 * 3_600_000
MAX_TXN_ITEMS = 128
MAX_TXN_BYTES = MAX_VALUE_BYTES
MAX_EXPIRING = 250
"""The maximum number of keys in one `kv.expire`, so that its log entry stays small even with long keys."""
MAX_EXPIRING_PER_ROUND = 10_000
KEYS = "kv.keys"
"""The name of the counter of keys, and of its quota."""
MAX_KEYS = 10_000_000
LOCKED = "lock/"
"""The prefix of the keys that represent locks."""
LOCKS = "kv.locks"
"""The name of the counter of held locks, and of its quota."""
MAX_LOCKS = 10_000
MAX_LOCK_NAME_BYTES = 500
MAX_HOLDER_BYTES = 1024
MAX_LOCK_TTL_MS = 31 * 24 * 3_600_000
MAX_PAGE_BYTES = 4 * 1024 * 1024
"""A page of `kv.list` ends early once its values reach this size; its cursor continues from there."""

Key = Annotated[
    str,
    described(
        f"The key: 1 to {MAX_KEY_BYTES} bytes of UTF-8, no control characters.",
        minLength=1,
        maxLength=MAX_KEY_BYTES,
    ),
]
Prefix = Annotated[str, described("The key prefix; empty for all keys.", maxLength=MAX_KEY_BYTES)]
Value = Annotated[bytes, described(f"The value, up to {MAX_VALUE_BYTES} bytes.", maxLength=MAX_VALUE_BYTES)]
ExpectVersion = Annotated[
    int | None,
    described("The version the key must have now; 0: it must not exist. Otherwise `conflict`.", minimum=0),
]
ExpectRevision = Annotated[
    int | None,
    described("The revision the key must have been written at. Otherwise `conflict`.", minimum=1),
]
TtlMs = Annotated[
    int | None,
    described("Delete the key this many milliseconds from now.", minimum=1, maximum=MAX_TTL_MS),
]
Version = Annotated[int, described("The number of writes since the key was created, from 1.")]
Revision = Annotated[
    int, described("The cluster's revision of the write: grows with every write, never repeats.")
]
Limit = Annotated[int, described("The maximum number of keys.", minimum=1, maximum=MAX_ROWS)]
LockName = Annotated[
    str,
    described(
        f"The lock: 1 to {MAX_LOCK_NAME_BYTES} bytes of UTF-8, no control characters.",
        minLength=1,
        maxLength=MAX_LOCK_NAME_BYTES,
    ),
]
Token = Annotated[
    int, described("The token of the holder: the revision at which the lock was taken.", minimum=1)
]
LockTtlMs = Annotated[
    int,
    described("Release the lock this many milliseconds from now.", minimum=1, maximum=MAX_LOCK_TTL_MS),
]


def check_key(key: str) -> None:
    check_name("key", key, MAX_KEY_BYTES)


def _level_to_write(*keys: str) -> int:
    """Return the feature level at which ordinary commands may write these keys."""
    return LOCK_KEYS_SINCE if any(key.startswith(LOCKED) for key in keys) else FIRST_LEVEL


def _check_lock(name: str, ttl_ms: int) -> None:
    check_name("lock name", name, MAX_LOCK_NAME_BYTES)
    check_number("ttl_ms", ttl_ms, 1, MAX_LOCK_TTL_MS)


def _check_expected(version: int | None, revision: int | None) -> None:
    if version is not None:
        check_number("expect_version", version, 0)
    if revision is not None:
        check_number("expect_revision", revision, 1)


def _check_write(put: Put | TxnPut) -> None:
    check_name("key", put.key, MAX_KEY_BYTES)
    if len(put.value) > MAX_VALUE_BYTES:
        raise TooLarge(
            f"the value has {len(put.value)} bytes, at most {MAX_VALUE_BYTES} are allowed; split it"
        )
    if put.ttl_ms is not None:
        check_number("ttl_ms", put.ttl_ms, 1, MAX_TTL_MS)


def _check_prefix(request: DeletePrefix | List) -> None:
    check_text("prefix", request.prefix, MAX_KEY_BYTES)
    check_number("limit", request.limit, 1, MAX_ROWS)


# Commands that write and delete keys, and acquire and release locks


class Put(Command, frozen=True, tag="kv.put"):
    """Set a key to a value.

    Rejected with `conflict` when the key does not have `expect_version` or `expect_revision`.
    """

    key: Key
    value: Value
    expect_version: ExpectVersion = None
    ttl_ms: TtlMs = None
    expect_revision: Annotated[
        int | msgspec.UnsetType,
        since_level(INCREMENT_SINCE),
        described("The revision the key must have been written at. Otherwise `conflict`.", minimum=1),
    ] = msgspec.UNSET

    def value_level(self) -> int:
        return _level_to_write(self.key)

    def validate(self) -> None:
        _check_write(self)
        if self.expect_version is not None:
            _check_expected(self.expect_version, None)
        if self.expect_revision is not msgspec.UNSET:
            _check_expected(None, self.expect_revision)


class Increment(Command, frozen=True, tag="kv.increment"):
    """Add to a key's value, a decimal integer. A missing key counts as 0, and a TTL keeps running.

    Rejected with `conflict` unless the old and the new value are signed 64-bit integers.
    """

    since: ClassVar[int] = INCREMENT_SINCE

    key: Key
    by: Annotated[int, described("The amount to add, which may be negative.")] = 1
    ttl_ms: Annotated[
        int | msgspec.UnsetType,
        since_level(COUNTER_TTL_SINCE),
        described("The TTL of the key, if this increment creates it.", minimum=1, maximum=MAX_TTL_MS),
    ] = msgspec.UNSET

    def validate(self) -> None:
        check_key(self.key)
        if self.key.startswith(LOCKED):
            raise InvalidInput(f"a key under {LOCKED} is a lock, and cannot be incremented; use another key")
        if type(self.by) is not int:
            raise InvalidInput(f"`by` must be an int, not {type(self.by).__name__}")
        check_number("by", self.by, LEAST_COLUMN, MAX_COLUMN)
        if self.ttl_ms is not msgspec.UNSET:
            check_number("ttl_ms", self.ttl_ms, 1, MAX_TTL_MS)


class Delete(Command, frozen=True, tag="kv.delete"):
    """Delete one key.

    Rejected with `not_found` when it does not exist, `conflict` when it is not what was expected.
    """

    key: Key
    expect_version: ExpectVersion = None
    expect_revision: ExpectRevision = None

    def value_level(self) -> int:
        return _level_to_write(self.key)

    def validate(self) -> None:
        check_key(self.key)
        _check_expected(self.expect_version, self.expect_revision)


class Touch(Command, frozen=True, tag="kv.touch"):
    """Set a key's TTL without changing its value, version or revision.

    Rejected with `not_found` when it does not exist, `conflict` when it is not at `expect_revision`.
    """

    key: Key
    ttl_ms: Annotated[
        int, described("Delete the key this many milliseconds from now.", minimum=1, maximum=MAX_TTL_MS)
    ]
    expect_revision: ExpectRevision = None

    def value_level(self) -> int:
        return _level_to_write(self.key)

    def validate(self) -> None:
        check_key(self.key)
        check_number("ttl_ms", self.ttl_ms, 1, MAX_TTL_MS)
        _check_expected(None, self.expect_revision)


class DeletePrefix(Command, frozen=True, tag="kv.delete_prefix"):
    """Delete up to `limit` keys that begin with a prefix, in key order. Locks are skipped.

    While the response has `more`, repeat the command under a new request id.
    """

    prefix: Prefix
    limit: Limit = MAX_ROWS

    def value_level(self) -> int:
        return _level_to_write(self.prefix)

    def validate(self) -> None:
        _check_prefix(self)
        if self.prefix:
            check_key(self.prefix)


class Compare(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """One condition of a transaction: the version, the revision or the value a key must have."""

    key: Key
    version: ExpectVersion = None
    revision: ExpectRevision = None
    value: Annotated[bytes | None, described("The value the key must have. Otherwise `conflict`.")] = None


class TxnPut(msgspec.Struct, frozen=True, forbid_unknown_fields=True, tag_field="op", tag="put"):
    """Set a key, as one write of a transaction."""

    key: Key
    value: Value
    ttl_ms: TtlMs = None


class TxnDelete(msgspec.Struct, frozen=True, forbid_unknown_fields=True, tag_field="op", tag="delete"):
    """Delete a key if it exists, as one write of a transaction."""

    key: Key


class Txn(Command, frozen=True, tag="kv.txn"):
    """Compare several keys, then write several keys atomically.

    Rejected with `conflict` when a comparison fails. The values of one transaction are limited to 1 MiB in
    total.
    """

    writes: Annotated[
        tuple[TxnPut | TxnDelete, ...],
        described("The writes; no key twice.", minItems=1, maxItems=MAX_TXN_ITEMS),
    ]
    compare: Annotated[
        tuple[Compare, ...], described("The conditions; all must hold.", maxItems=MAX_TXN_ITEMS)
    ] = ()

    def value_level(self) -> int:
        return _level_to_write(*(write.key for write in self.writes))

    def validate(self) -> None:
        check_count("writes", len(self.writes), 1, MAX_TXN_ITEMS)
        check_count("comparisons", len(self.compare), 0, MAX_TXN_ITEMS)
        for compare in self.compare:
            check_key(compare.key)
            _check_expected(compare.version, compare.revision)
            if (compare.version, compare.revision, compare.value) == (None, None, None):
                raise InvalidInput(
                    reworded("empty_comparison", "a comparison needs a version, a revision or a value")
                )
        for write in self.writes:
            _check_write(write) if isinstance(write, TxnPut) else check_key(write.key)
        if len({write.key for write in self.writes}) < len(self.writes):
            raise InvalidInput("the transaction writes a key twice; write each key once")
        size_bytes = sum(len(write.value) for write in self.writes if isinstance(write, TxnPut))
        size_bytes += sum(len(compare.value or b"") for compare in self.compare)
        if size_bytes > MAX_TXN_BYTES:
            raise TooLarge(
                f"the values have {size_bytes} bytes together, at most {MAX_TXN_BYTES} are allowed"
            )


class Lock(Command, frozen=True, tag="kv.lock"):
    """Acquire a lock.

    Rejected with `conflict` if it is held. The lock is the key `lock/NAME`, and `holder` its value.
    """

    name: LockName
    holder: Annotated[
        bytes,
        described(
            f"A display name for the holder, up to {MAX_HOLDER_BYTES} bytes.", maxLength=MAX_HOLDER_BYTES
        ),
    ]
    ttl_ms: LockTtlMs

    def validate(self) -> None:
        _check_lock(self.name, self.ttl_ms)
        if len(self.holder) > MAX_HOLDER_BYTES:
            raise TooLarge(f"the holder has {len(self.holder)} bytes, at most {MAX_HOLDER_BYTES} are allowed")


class Renew(Command, frozen=True, tag="kv.renew"):
    """Renew a lock's TTL.

    Rejected with `not_found` if it is not held, `conflict` if it is held with another token.
    """

    name: LockName
    token: Token
    ttl_ms: LockTtlMs

    def validate(self) -> None:
        _check_lock(self.name, self.ttl_ms)
        check_number("token", self.token, 1)


class Unlock(Command, frozen=True, tag="kv.unlock"):
    """Release a lock.

    Rejected with `not_found` if it is not held, `conflict` if it is held with another token.
    """

    name: LockName
    token: Token

    def validate(self) -> None:
        _check_lock(self.name, 1)
        check_number("token", self.token, 1)


class Seen(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A key, and the revision that it had when the leader found its TTL expired."""

    key: Key
    revision: Revision


class MoveValues(Command, frozen=True, tag="kv.move_values"):
    """Move the next large values that an earlier level stored in the tree of keys. The leader proposes it."""

    since: ClassVar[int] = LARGE_VALUES_SINCE
    internal: ClassVar[bool] = True


class MovedValues(msgspec.Struct, frozen=True):
    """Empty, so that the state hash does not depend on where values are stored."""


class Expire(Command, frozen=True, tag="kv.expire"):
    """Delete keys whose TTL has passed and that are still at the observed revision.

    The leader proposes it.
    """

    internal: ClassVar[bool] = True

    keys: Annotated[tuple[Seen, ...], described("The keys.", minItems=1, maxItems=MAX_EXPIRING)]

    def validate(self) -> None:
        check_count("keys", len(self.keys), 1, MAX_EXPIRING)
        for seen in self.keys:
            check_key(seen.key)
            check_number("revision", seen.revision, 1)


# Queries that read one key or list keys by prefix


class Get(Query, frozen=True, tag="kv.get"):
    """The value of one key. `not_found` when it does not exist."""

    point: ClassVar[bool] = True

    key: Key

    def validate(self) -> None:
        check_key(self.key)


class List(Query, frozen=True, tag="kv.list"):
    """Keys that begin with a prefix, in key order, a page at a time.

    Locks are omitted unless the prefix begins with `lock/`.
    """

    listing: ClassVar[bool] = True

    prefix: Prefix = ""
    limit: Limit = 100
    cursor: Annotated[str | None, described("The `cursor` of the previous page, for the next one.")] = None
    keys_only: Annotated[bool, described("Omit the values.")] = False
    by_folder: Annotated[
        bool | msgspec.UnsetType,
        described("Omit the values, and list the keys with a further `/` only as their `folders`."),
    ] = msgspec.UNSET

    def validate(self) -> None:
        _check_prefix(self)


# Response types of the key-value and lock commands and queries


class Written(msgspec.Struct, frozen=True, gc=False):
    """A key as it was written."""

    key: str
    version: int
    revision: int


class Incremented(msgspec.Struct, frozen=True, gc=False):
    """A key after an increment."""

    key: str
    value: int
    version: int
    revision: int


class Deleted(msgspec.Struct, frozen=True):
    """A key that was deleted."""

    key: str
    revision: int


class DeletedMany(msgspec.Struct, frozen=True):
    """How many keys were deleted, and whether some are left."""

    deleted: int
    more: bool


class Touched(msgspec.Struct, frozen=True):
    """A key and its expiry time."""

    key: str
    revision: int
    expires_ms: int


class Locked(msgspec.Struct, frozen=True):
    """A lock, its fencing token and its expiry time."""

    name: str
    token: int
    expires_ms: int


class Unlocked(msgspec.Struct, frozen=True):
    """A released lock."""

    name: str


class TxnWritten(msgspec.Struct, frozen=True, tag_field="op", tag="put"):
    """The result of a put in a transaction."""

    key: str
    version: int


class TxnDeleted(msgspec.Struct, frozen=True, tag_field="op", tag="delete"):
    """The result of a delete in a transaction; `deleted` is false if the key did not exist."""

    key: str
    deleted: bool


class TxnDone(msgspec.Struct, frozen=True):
    """The results of a transaction's writes, in their order."""

    revision: int
    results: list[TxnWritten | TxnDeleted]


class Expired(msgspec.Struct, frozen=True):
    """The number of expired keys that were deleted."""

    expired: int


class Item(msgspec.Struct, frozen=True, omit_defaults=True, gc=False):
    """A key with its value and metadata; `value` is omitted if only keys were requested."""

    key: str
    version: int
    revision: int
    value: bytes | msgspec.UnsetType = msgspec.UNSET
    expires_ms: int | None = None


class Page(msgspec.Struct, frozen=True):
    """A page of keys; `cursor` fetches the next page, and is None on the last.

    `revision` is the cluster's revision when the page was read; watch from it to see later changes.
    """

    items: list[Item]
    cursor: str | None
    revision: int = 0
    folders: list[str] | msgspec.UnsetType = msgspec.UNSET
    is_filtered: Annotated[
        bool | msgspec.UnsetType, described("True if the caller's grants may hide some keys of the prefix.")
    ] = msgspec.UNSET


# Events that watchers receive when a key or lock changes


class KeyWritten(Event, frozen=True, tag="kv.written"):
    """A key has a new value."""

    key: Annotated[str, described("The key.")]
    version: Annotated[int, described("The key's new version.")]


class KeyDeleted(Event, frozen=True, tag="kv.deleted"):
    """A key was deleted by a client or, if `expired`, by its TTL."""

    key: Annotated[str, described("The key.")]
    expired: Annotated[bool, described("Whether its TTL ended.")] = False


class LockTaken(Event, frozen=True, tag="kv.locked"):
    """A lock was acquired."""

    name: Annotated[str, described("The lock's name.")]


class LockFreed(Event, frozen=True, tag="kv.unlocked"):
    """A lock was released by its holder or, if `expired`, by its TTL."""

    name: Annotated[str, described("The lock's name.")]
    expired: Annotated[bool, described("Whether its TTL ended.")] = False


ANSWERS: Answers = {
    Put: Written,
    Increment: Incremented,
    Delete: Deleted,
    DeletePrefix: DeletedMany,
    Txn: TxnDone,
    Touch: Touched,
    Lock: Locked,
    Renew: Locked,
    Unlock: Unlocked,
    Expire: Expired,
    MoveValues: MovedValues,
    Get: Item,
    List: Page,
}
"""The response type of each command and query."""
