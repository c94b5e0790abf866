"""Result types of `client.kv`."""

from __future__ import annotations

from typing import Literal

import msgspec


class Item(msgspec.Struct, frozen=True):
    """A key with its value and metadata. The value is empty in a keys-only listing."""

    key: str
    version: int
    revision: int
    value: bytes = b""
    expires_ms: int | None = None


class KeyChange(msgspec.Struct, frozen=True):
    """A change to a key. Only a put has a `version`.

    With `values=True`, a put includes its `value` unless the key has changed again; the later change then
    carries the new value.
    """

    kind: Literal["put", "delete", "expire"]
    key: str
    version: int | None
    revision: int
    time_ms: int
    value: bytes | None = None


class KeyPage(msgspec.Struct, frozen=True, omit_defaults=True):
    """A page of keys, the `cursor` of the next page, and the revision at which it was read.

    `is_filtered` says that the caller's grants cover only a part of the prefix, so they may hide keys.
    """

    items: list[Item]
    cursor: str | None
    revision: int
    folders: list[str] = []
    is_filtered: bool = False
