"""Result types of `client.kv`."""

from __future__ import annotations

from typing import Literal

import msgspec


class Item(msgspec.Struct, frozen=True):
    """A key and what is kept of it; the value is empty where only keys were asked for."""

    key: str
    version: int
    revision: int
    value: bytes = b""
    expires_ms: int | None = None


class KeyChange(msgspec.Struct, frozen=True):
    """What happened to a key. Only a put has a `version`.

    Watched with `values=True`, a put has its `value` too, unless the key has changed again: then that change,
    which comes later, has the new one.
    """

    kind: Literal["put", "delete", "expire"]
    key: str
    version: int | None
    revision: int
    time_ms: int
    value: bytes | None = None


class KeyPage(msgspec.Struct, frozen=True):
    """Some keys, the `cursor` that leads to the next ones, and the cluster's revision they were read at."""

    items: list[Item]
    cursor: str | None
    revision: int
