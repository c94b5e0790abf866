"""Small values under keys.

Every write is one command with its own request id: however often it has to be sent, it happens once.
The versions of a key start at 1; `expect_version=0` means that the key must not exist. Versions begin
again with a key that was deleted, revisions never repeat: `expect_revision` means this very write of it.
A write that does not meet its expectation raises Conflict and changes nothing.
"""

from __future__ import annotations

from base64 import b64decode
from collections.abc import AsyncIterator, Sequence
from enum import Enum
from typing import Any, Literal, TypeVar, overload

import msgspec

from raftos.client.blocking import Blocking, blocking, blocking_pages
from raftos.client.core import Core, check
from raftos.client.events import Event, EventSource, Wanted
from raftos.client.following import AsyncFollowing, following
from raftos.client.kv_types import Item as Item
from raftos.client.kv_types import KeyChange as KeyChange
from raftos.client.kv_types import KeyPage as KeyPage
from raftos.client.mirror import AsyncMirror, CallbackThread, Copy, Mirror, OnChange
from raftos.errors import InvalidInput, NotFound
from raftos.state.command import MAX_ROWS, tag_of
from raftos.state.domains.kv import (
    Compare,
    Delete,
    Deleted,
    DeletedMany,
    DeletePrefix,
    Get,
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

Default = TypeVar("Default")


class _Missing(Enum):
    """Stands for a default that was not given."""

    RAISE = "NotFound is raised"

    def __repr__(self) -> str:
        return "..."


_RAISE = _Missing.RAISE


_decode_written = msgspec.msgpack.Decoder(Written).decode
_decode_item = msgspec.msgpack.Decoder(Item).decode
_decode_deleted = msgspec.msgpack.Decoder(Deleted).decode
_decode_touched = msgspec.msgpack.Decoder(Touched).decode
_decode_deleted_many = msgspec.msgpack.Decoder(DeletedMany).decode
_decode_done = msgspec.msgpack.Decoder(TxnDone).decode
_decode_page = msgspec.msgpack.Decoder(KeyPage).decode


class AsyncKv:
    """`client.kv`: small values under keys, such as configuration."""

    def __init__(self, core: Core) -> None:
        self._core = core

    async def put(
        self,
        key: str,
        value: bytes | bytearray | memoryview | str,
        *,
        expect_version: int | None = None,
        ttl_s: float | None = None,
    ) -> Written:
        """Write a value; text is stored as UTF-8. The key is deleted `ttl_s` seconds later, if given.

        Raises InvalidInput, TooLarge, Conflict (the key is not at `expect_version`) and, as every call,
        Unauthorized and the kinds of Unavailable. Raises TypeError for a value of another type.
        """
        command = Put(key, _bytes(value), expect_version, None if ttl_s is None else _milliseconds(ttl_s))
        return await self._core.command(command, _decode_written)

    async def put_json(
        self, key: str, value: Any, *, expect_version: int | None = None, ttl_s: float | None = None
    ) -> Written:
        """Write a value as JSON: dictionaries, lists, text, numbers, also dataclasses and times.

        As `put`. Raises TypeError for what JSON does not know.
        """
        return await self.put(key, msgspec.json.encode(value), expect_version=expect_version, ttl_s=ttl_s)

    @overload
    async def get(self, key: str, *, stale: bool = False) -> Item: ...
    @overload
    async def get(self, key: str, *, default: Default, stale: bool = False) -> Item | Default: ...
    async def get(self, key: str, *, default: Any = _RAISE, stale: bool = False) -> Any:
        """The present value, with its version.

        Returns `default` for a key that does not exist, or raises NotFound if none is given. `stale` takes
        what the member asked has, perhaps old.
        """
        try:
            return await self._core.query(Get(key), _decode_item, stale=stale)
        except NotFound:
            if default is _RAISE:
                raise
            return default

    async def get_json(self, key: str, *, default: Any = _RAISE, stale: bool = False) -> Any:
        """The present value, read as JSON; the rest as `get`. Raises InvalidInput if it is no JSON."""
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
        return await self._core.command(Delete(key, expect_version, expect_revision), _decode_deleted)

    async def touch(self, key: str, *, ttl_s: float, expect_revision: int | None = None) -> Touched:
        """Have the key deleted `ttl_s` seconds from now, and change nothing else of it.

        Neither its value nor its version nor its revision changes, and nobody who watches is told.
        Raises NotFound, Conflict (the key is not of `expect_revision`).
        """
        return await self._core.command(Touch(key, _milliseconds(ttl_s), expect_revision), _decode_touched)

    async def delete_prefix(self, prefix: str) -> int:
        """Delete every key that starts with `prefix`; returns how many there were.

        In steps of at most 1 000 keys, each atomic by itself.
        """
        deleted = 0
        more = True
        while more:
            step = await self._core.command(DeletePrefix(prefix), _decode_deleted_many)
            deleted += step.deleted
            more = step.more
        return deleted

    async def txn(self, *, compare: Sequence[Compare] = (), writes: Sequence[TxnPut | TxnDelete]) -> TxnDone:
        """Compare the versions or revisions of several keys, then write several: all of it or nothing.

        Raises Conflict where a key is not at the version or the revision it was compared with.
        """
        return await self._core.command(Txn(tuple(writes), tuple(compare)), _decode_done)

    def watch(
        self,
        key: str,
        *,
        prefix: bool = False,
        since: int | None = None,
        values: bool = False,
        give_up_s: float | None = None,
    ) -> AsyncFollowing[KeyChange]:
        """Follow the changes of one key, or with `prefix` of all that start with `key`.

        With `values`, they come with what was written (`KeyChange`).
        The iterator, `since`, `give_up_s` and the errors are those of `client.events`. Raises InvalidInput
        for what can be no key, as nothing would ever come.
        """
        check(List(key) if prefix else Get(key))
        wanted = Wanted(
            topics=_CHANGES,
            prefix=key if prefix else "",
            subject=None if prefix else key,
            since=since,
            values=values,
            give_up_s=give_up_s,
        )
        return AsyncFollowing(self._core, EventSource(self._core, wanted, _change))

    def mirror(self, prefix: str, *, on_change: OnChange | None = None) -> AsyncMirror:
        """Keep a dictionary of the keys that start with `prefix`: `config = await kv.mirror("config/")`.

        It shows a change some milliseconds after it was written, and costs the cluster no read for it.
        `on_change(key, value)` is called for each later change, on the event loop, with None for a key that
        was deleted; of several changes of a key in a row it may see the last one only.
        """
        return AsyncMirror(Copy(self._core, self, prefix, on_change))

    async def list(
        self, prefix: str = "", *, limit: int | None = None, keys_only: bool = False, stale: bool = False
    ) -> AsyncIterator[Item]:
        """The keys that start with `prefix`, in order, at most `limit` of them.

        Fetched page by page as they are consumed: each page is one consistent state, the whole need
        not be. With `keys_only` the values are empty.
        """
        async for page in self.pages(prefix, limit=limit, keys_only=keys_only, stale=stale):
            for item in page:
                yield item

    async def page(
        self,
        prefix: str = "",
        *,
        cursor: str | None = None,
        limit: int = MAX_ROWS,
        keys_only: bool = False,
        stale: bool = False,
    ) -> KeyPage:
        """One page of the same, after that which had the `cursor`.

        Its `revision` is where to begin to follow what changes: `watch(prefix, prefix=True, since=revision)`.
        """
        return await self._core.query(List(prefix, limit, cursor, keys_only), _decode_page, stale=stale)

    async def pages(
        self, prefix: str = "", *, limit: int | None = None, keys_only: bool = False, stale: bool = False
    ) -> AsyncIterator[Sequence[Item]]:
        """The same, a page at a time."""
        left = limit
        cursor = None
        while left is None or left > 0:
            size = MAX_ROWS if left is None else min(left, MAX_ROWS)
            page = await self.page(prefix, cursor=cursor, limit=size, keys_only=keys_only, stale=stale)
            yield page.items
            cursor = page.cursor
            if cursor is None:
                return
            left = None if left is None else left - len(page.items)


class BlockingKv(Blocking):
    """`client.kv`: small values under keys, such as configuration."""

    _verbs: AsyncKv

    put = blocking(AsyncKv.put)
    put_json = blocking(AsyncKv.put_json)
    get = blocking(AsyncKv.get)
    get_json = blocking(AsyncKv.get_json)
    delete = blocking(AsyncKv.delete)
    touch = blocking(AsyncKv.touch)
    delete_prefix = blocking(AsyncKv.delete_prefix)
    txn = blocking(AsyncKv.txn)
    watch = following(AsyncKv.watch)
    page = blocking(AsyncKv.page)

    def mirror(self, prefix: str, *, on_change: OnChange | None = None) -> Mirror:
        """Keep a dictionary of the keys that start with `prefix`: `config = kv.mirror("config/")`.

        As `AsyncKv.mirror`, but `on_change` is called on a thread of its own.
        """
        aside = None if on_change is None else CallbackThread(on_change)
        return Mirror(self._background, self._verbs.mirror(prefix, on_change=aside))

    list = blocking_pages(AsyncKv.pages)


_CHANGES = (tag_of(KeyWritten), tag_of(KeyDeleted))


def _change(event: Event) -> KeyChange:
    fields = event.fields
    if event.type == _CHANGES[0]:
        return KeyChange(
            "put", fields["key"], fields["version"], event.revision, event.time_ms, _value_in(fields)
        )
    kind: Literal["delete", "expire"] = "expire" if fields.get("expired") else "delete"
    return KeyChange(kind, fields["key"], None, event.revision, event.time_ms)


def _value_in(fields: dict[str, Any]) -> bytes | None:
    """The value as JSON has it: text, or base64 under another name where it is no text."""
    if (text := fields.get("value")) is not None:
        return str(text).encode()
    encoded = fields.get("value_base64")
    return None if encoded is None else b64decode(encoded)


def _bytes(value: bytes | bytearray | memoryview | str) -> bytes:
    if isinstance(value, str):
        return value.encode()
    if isinstance(value, bytes):
        return value
    if isinstance(value, bytearray | memoryview):
        return bytes(value)
    raise TypeError(f"a value is bytes or str, not {type(value).__name__}; `put_json` takes what JSON knows")


def _from_json(item: Item) -> Any:
    try:
        return msgspec.json.decode(item.value)
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise InvalidInput(f"the value of key {item.key!r} is no JSON: {error}") from error


def _milliseconds(duration_s: float) -> int:
    if not 0 < duration_s < 1e12:
        raise InvalidInput(f"ttl_s is {duration_s:g}; it has to be above 0 and below 1e12 seconds")
    return max(1, round(duration_s * 1000))
