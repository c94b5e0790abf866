"""The key-value store, for small values.

Every write is one command with its own request id, so it is applied once however often it is retried. A key's
versions start at 1, and `expect_version=0` means that the key must not exist. Versions restart when a key is
deleted, but revisions never repeat, so `expect_revision` identifies one specific write. A write whose
expectation fails raises Conflict and changes nothing.
"""

from __future__ import annotations

import asyncio
import json
import random
import time
from base64 import b64decode
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import suppress
from enum import Enum
from typing import Any, Literal, TypeVar, overload

import msgspec

from raftos.client.arguments import (
    Duration,
    WrongType,
    milliseconds,
    normalized,
    optional_seconds,
    seconds,
    warn_once,
)
from raftos.client.blocking import Blocking, blocking, blocking_pages
from raftos.client.core import Core, check
from raftos.client.events import Event, EventSource, Wanted
from raftos.client.following import AsyncFollowing, following
from raftos.client.kv import consistent
from raftos.client.kv.mirror import AsyncMirror, CallbackThread, Copy, Mirror, OnChange
from raftos.client.kv.types import Item as Item
from raftos.client.kv.types import KeyChange as KeyChange
from raftos.client.kv.types import KeyPage as KeyPage
from raftos.common.backoff import backoff
from raftos.errors import Conflict, InvalidInput, NotFound
from raftos.state.command import MAX_ROWS, tag_of
from raftos.state.domains.kv import (
    Compare,
    Delete,
    Deleted,
    DeletedMany,
    DeletePrefix,
    Get,
    Increment,
    Incremented,
    KeyDeleted,
    KeyWritten,
    List,
    Put,
    Touch,
    Touched,
    Txn,
    TxnDelete,
    TxnDone,
    TxnPut,
    Written,
)

UPDATE_S = 60.0
"""The default timeout of `update`. It is longer than a call's, because it covers many attempts."""
MIN_BACKOFF_S = 0.02
"""The longest pause after an update's first conflict. It doubles after each, to spread out the writers."""
MAX_BACKOFF_S = 1.0
"""The limit of that pause, so that a writer that has lost often still gets its attempts."""
_RESULT = "the result of `function`"
"""How an error message names the value that the function of `update` returned."""

Default = TypeVar("Default")
Change = Callable[[bytes | None], bytes | str | Awaitable[bytes | str]]


class _Missing(Enum):
    """The sentinel for an omitted `default` argument."""

    RAISE = "NotFound is raised"

    def __repr__(self) -> str:
        return "..."


_RAISE = _Missing.RAISE


class AsyncKv:
    """`client.kv`: the key-value store, for small values such as configuration."""

    def __init__(self, core: Core) -> None:
        self._core = core

    async def put(
        self,
        key: str,
        value: bytes | bytearray | memoryview | str,
        *,
        expect_version: int | None = None,
        ttl_s: Duration | None = None,
        expect_revision: int | None = None,
    ) -> Written:
        """Write a value; text is stored as UTF-8. The key is deleted `ttl_s` seconds later, if given.

        Raises InvalidInput, TooLarge, Conflict (the key is not at the expected version or revision) and, like
        every call, Unauthorized and subclasses of Unavailable.
        """
        encoded = _bytes(value)
        ttl_ms = None if ttl_s is None else milliseconds("ttl_s", ttl_s)
        command = Put(key, encoded, expect_version, ttl_ms)
        if expect_revision is not None:
            command = msgspec.structs.replace(command, expect_revision=expect_revision)
        return await self._core.command(command, Written)

    async def put_json(
        self,
        key: str,
        value: Any,
        *,
        expect_version: int | None = None,
        ttl_s: Duration | None = None,
        expect_revision: int | None = None,
    ) -> Written:
        """Like `put`, but as JSON: dictionaries, lists, text, numbers, also dataclasses and times."""
        return await self.put(
            key, _to_json(value), expect_version=expect_version, ttl_s=ttl_s, expect_revision=expect_revision
        )

    async def increment(self, key: str, by: int = 1, *, ttl_s: Duration | None = None) -> int:
        """Add to a key's decimal integer exactly once, and return the sum.

        A missing key counts as 0, and is created with `ttl_s`; an existing key keeps its expiry. Raises
        Conflict, and changes nothing, unless the value and the sum are signed 64-bit integers.
        """
        if type(by) not in {int, bool} and hasattr(by, "__index__"):  # Such as a NumPy integer.
            by = int(by)
        ttl_ms = msgspec.UNSET if ttl_s is None else milliseconds("ttl_s", ttl_s)
        result = await self._core.command(Increment(key, by, ttl_ms), Incremented)
        return result.value

    async def update(
        self, key: str, function: Change, *, ttl_s: Duration | None = None, timeout_s: Duration = UPDATE_S
    ) -> bytes:
        """Atomically replace a value with `function(value)`, and return that. A missing key gives it None.

        After a concurrent write, `function` is called again, with backoff; after `timeout_s`, this raises
        Conflict. With `AsyncClient` it may be `async`. Like `put`, this replaces the key's TTL.
        """
        pauses = _pauses(key, function, timeout_s)
        ttl_ms = None if ttl_s is None else milliseconds("ttl_s", ttl_s)
        while True:
            await asyncio.sleep(next(pauses))
            old = await self.get(key, default=None)
            result = function(old.value if old else None)
            if isinstance(result, Awaitable):
                result = await result
            value = _bytes(result, _RESULT)
            is_written = await _compare_and_swap(self, key, old, value, ttl_ms)
            if is_written:
                return value

    @overload
    async def get(self, key: str, *, stale: bool = False) -> Item: ...
    @overload
    async def get(self, key: str, *, default: Default, stale: bool = False) -> Item | Default: ...
    async def get(self, key: str, *, default: Any = _RAISE, stale: bool = False) -> Any:
        """Return the current value and its version.

        Returns `default` for a key that does not exist, or raises NotFound if none is given. `stale` reads
        one member's local state, which may be out of date.
        """
        try:
            return await self._core.query(Get(key), Item, stale=stale)
        except NotFound:
            if default is _RAISE:
                raise
            return default

    async def get_json(self, key: str, *, default: Any = _RAISE, stale: bool = False) -> Any:
        """Like `get`, but decode the value as JSON. Raises InvalidInput if it is not valid JSON."""
        item = await self.get(key, default=None, stale=stale)
        if item is not None:
            return _from_json(item)
        if default is _RAISE:
            raise NotFound(f"key {key!r} does not exist")
        return default

    async def delete(
        self, key: str, *, expect_version: int | None = None, expect_revision: int | None = None
    ) -> Deleted:
        """Delete a key. Raises NotFound, Conflict."""
        return await self._core.command(Delete(key, expect_version, expect_revision), Deleted)

    async def touch(self, key: str, *, ttl_s: Duration, expect_revision: int | None = None) -> Touched:
        """Set the key to expire `ttl_s` seconds from now.

        Its value, version and revision do not change, and watchers are not notified. Raises NotFound,
        Conflict (the key is not at `expect_revision`).
        """
        return await self._core.command(Touch(key, milliseconds("ttl_s", ttl_s), expect_revision), Touched)

    async def delete_prefix(self, prefix: str) -> int:
        """Delete every key that starts with `prefix` and return the count.

        Deletes in batches of at most 1,000 keys; each batch is atomic. Raises InvalidInput for an empty
        prefix.
        """
        if not prefix:
            raise InvalidInput("the prefix is empty, so nothing was deleted; `delete_all` deletes every key")
        return await self._delete_in_batches(prefix)

    async def delete_all(self) -> int:
        """Delete every key except locks, in batches like `delete_prefix`, and return the count."""
        return await self._delete_in_batches("")

    async def _delete_in_batches(self, prefix: str) -> int:
        deleted = 0
        more = True
        while more:
            step = await self._core.command(DeletePrefix(prefix), DeletedMany)
            deleted += step.deleted
            more = step.more
        return deleted

    async def txn(self, *, compare: Sequence[Compare] = (), writes: Sequence[TxnPut | TxnDelete]) -> TxnDone:
        """Compare and write several keys in one atomic transaction.

        Raises Conflict if a comparison fails.
        """
        return await self._core.command(Txn(tuple(writes), tuple(compare)), TxnDone)

    @normalized
    def watch(
        self,
        key: str,
        *,
        prefix: bool = False,
        since: int | None = None,
        values: bool = False,
        give_up_s: Duration | None = None,
    ) -> AsyncFollowing[KeyChange]:
        """Watch one key or, with `prefix`, all keys that start with `key`.

        With `values`, each `KeyChange` includes the written value. Iteration, `since`, `give_up_s` and errors
        are as for `client.events`. Raises InvalidInput for an invalid key.
        """
        check(List(key) if prefix else Get(key))
        subscription = Wanted(
            topics=_CHANGES,
            prefix=key if prefix else "",
            subject=None if prefix else key,
            since=since,
            values=values,
            give_up_s=optional_seconds("give_up_s", give_up_s),
        )
        return AsyncFollowing(self._core, EventSource(self._core, subscription, _change))

    def mirror(self, prefix: str, *, on_change: OnChange | None = None) -> AsyncMirror:
        """Mirror the keys under `prefix` in a local dictionary: `config = await kv.mirror("config/")`.

        Changes arrive within milliseconds, and reads are local. `on_change(key, value)` is called on the
        event loop for each later change, with None for a deleted key. Consecutive changes to a key may be
        coalesced. An `async def` callback is awaited, one call at a time. A mirror with a callback runs until
        it or its client is closed.
        """
        return AsyncMirror(Copy(self._core, self, prefix, on_change))

    async def list(
        self, prefix: str = "", *, limit: int | None = None, keys_only: bool = False, stale: bool = False
    ) -> AsyncIterator[Item]:
        """Iterate in order over up to `limit` keys that start with `prefix`.

        Pages are fetched as needed. Each page is consistent, but pages may be from different revisions. With
        `keys_only` the values are empty.
        """
        async for page in self.pages(prefix, limit=limit, keys_only=keys_only, stale=stale):
            for item in page:
                yield item

    async def read_all(self, prefix: str = "") -> KeyPage:
        """Return all keys under `prefix` as of one revision, in a single page of any size.

        Unlike `list`, it never has only a part of a transaction. A key that is rewritten meanwhile may have
        the expiry of a neighbouring version.
        """
        page, replayed = await consistent.read_all(self, prefix, self._core.timeout_s)

        async def read_expiry(at: int, item: Item) -> None:
            with suppress(NotFound):
                current = await self.get(item.key)
                page.items[at] = msgspec.structs.replace(item, expires_ms=current.expires_ms)

        reads = [read_expiry(at, item) for at, item in enumerate(page.items) if item.key in replayed]
        await asyncio.gather(*reads)
        return page

    async def page(
        self,
        prefix: str = "",
        *,
        cursor: str | None = None,
        limit: int = MAX_ROWS,
        keys_only: bool = False,
        stale: bool = False,
        by_folder: bool = False,
    ) -> KeyPage:
        """Return one page of keys, continuing from `cursor`.

        Use its `revision` to watch for later changes: `watch(prefix, prefix=True, since=revision)`.
        `by_folder` omits the values, and lists the keys with a further `/` only as the page's `folders`.
        """
        query = List(prefix, limit, cursor, keys_only, by_folder or msgspec.UNSET)
        return await self._core.query(query, KeyPage, stale=stale)

    async def pages(
        self, prefix: str = "", *, limit: int | None = None, keys_only: bool = False, stale: bool = False
    ) -> AsyncIterator[Sequence[Item]]:
        """Iterate in pages over the keys that start with `prefix`."""
        left = limit
        cursor = None
        while left is None or left > 0:
            size = MAX_ROWS if left is None else min(left, MAX_ROWS)
            page = await self.page(prefix, cursor=cursor, limit=size, keys_only=keys_only, stale=stale)
            yield page.items
            cursor = page.cursor
            if cursor is None:
                return
            if left is not None:
                left -= len(page.items)


class BlockingKv(Blocking):
    """`client.kv`: the key-value store, for small values such as configuration."""

    _verbs: AsyncKv

    put = blocking(AsyncKv.put)
    put_json = blocking(AsyncKv.put_json)
    increment = blocking(AsyncKv.increment)
    get = blocking(AsyncKv.get)
    get_json = blocking(AsyncKv.get_json)
    delete = blocking(AsyncKv.delete)
    touch = blocking(AsyncKv.touch)
    delete_prefix = blocking(AsyncKv.delete_prefix)
    delete_all = blocking(AsyncKv.delete_all)
    txn = blocking(AsyncKv.txn)
    watch = following(AsyncKv.watch)
    read_all = blocking(AsyncKv.read_all)
    page = blocking(AsyncKv.page)

    def update(
        self, key: str, function: Change, *, ttl_s: Duration | None = None, timeout_s: Duration = UPDATE_S
    ) -> bytes:
        """Like `AsyncKv.update`. `function` runs on the calling thread, and may use the client."""
        pauses = _pauses(key, function, timeout_s)
        ttl_ms = None if ttl_s is None else milliseconds("ttl_s", ttl_s)
        while True:
            time.sleep(next(pauses))
            old = self._background.run(self._verbs.get(key, default=None))
            result = function(old.value if old else None)
            value = _bytes(result, _RESULT)
            is_written = self._background.run(_compare_and_swap(self._verbs, key, old, value, ttl_ms))
            if is_written:
                return value

    def mirror(self, prefix: str, *, on_change: OnChange | None = None) -> Mirror:
        """Mirror the keys under `prefix` in a local dictionary: `config = kv.mirror("config/")`.

        Like `AsyncKv.mirror`, but `on_change` is called on a dedicated thread.
        """
        callback = None if on_change is None else CallbackThread(on_change)
        return Mirror(self._background, self._verbs.mirror(prefix, on_change=callback))

    list = blocking_pages(AsyncKv.pages)


_WRITTEN = tag_of(KeyWritten)
_CHANGES = (_WRITTEN, tag_of(KeyDeleted))


def _change(event: Event) -> KeyChange:
    """Convert a `kv.written` or `kv.deleted` event to a `KeyChange`."""
    fields = event.fields
    if event.type == _WRITTEN:
        return KeyChange(
            "put",
            fields["key"],
            fields["version"],
            revision=event.revision,
            time_ms=event.time_ms,
            value=_value_in(fields),
        )
    kind: Literal["delete", "expire"] = "expire" if fields.get("expired") else "delete"
    return KeyChange(kind, fields["key"], None, event.revision, event.time_ms)


def _value_in(fields: dict[str, Any]) -> bytes | None:
    """Return an event's value, from `value` if it is text or `value_base64` if it is binary."""
    text = fields.get("value")
    if text is not None:
        return str(text).encode()
    encoded = fields.get("value_base64")
    return None if encoded is None else b64decode(encoded)


def _pauses(key: str, function: object, timeout_s: Duration) -> Iterator[float]:
    """Yield the pause before each attempt of an update. Raises Conflict after the timeout."""
    if not callable(function):
        raise WrongType("`function` must be callable; `put` writes a fixed value")
    deadline = time.monotonic() + seconds("timeout_s", timeout_s)
    limits = backoff(MIN_BACKOFF_S, MAX_BACKOFF_S)
    yield 0
    while (left_s := deadline - time.monotonic()) > 0:
        yield random.uniform(0, min(next(limits), left_s))  # noqa: S311 - jitter
    raise Conflict(f"key {key!r} kept changing, and was not updated; raise `timeout_s`, or use a lock")


async def _compare_and_swap(
    kv: AsyncKv, key: str, old: Item | None, value: bytes, ttl_ms: int | None
) -> bool:
    """Write a value unless the key has changed. A transaction works at every feature level."""
    unchanged = Compare(key, revision=old.revision) if old else Compare(key, version=0)
    try:
        await kv.txn(compare=[unchanged], writes=[TxnPut(key, value, ttl_ms)])
    except Conflict as error:
        if error.code != Conflict.code:
            raise
        return False
    return True


def _bytes(value: object, name: str = "a value") -> bytes:
    """Convert a value to bytes, encoding text as UTF-8. Raises WrongType."""
    if isinstance(value, str):
        return value.encode()
    if isinstance(value, bytes):
        return value
    if isinstance(value, bytearray | memoryview):
        return bytes(value)
    advice = "convert it" if name == _RESULT else "use `put_json` for other types"
    raise WrongType(f"{name} must be bytes or str, not {type(value).__name__}; {advice}")


def _to_json(value: object) -> bytes:
    """Encode a value as JSON, and warn of NaN or infinity. Raises WrongType."""
    try:
        encoded = msgspec.json.encode(value)
    except TypeError as error:
        raise WrongType(f"`value` cannot be stored as JSON: {error}") from None
    if b"null" in encoded:
        try:
            json.dumps(
                msgspec.to_builtins(value, enc_hook=repr), allow_nan=False, skipkeys=True, default=repr
            )
        except ValueError:
            warn_once("`value` contains NaN or infinity, which JSON lacks; `put_json` stores them as null")
    return encoded


def _from_json(item: Item) -> Any:
    try:
        return msgspec.json.decode(item.value)
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise InvalidInput(f"the value of key {item.key!r} is not valid JSON: {error}") from error
