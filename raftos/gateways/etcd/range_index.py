"""Finds the etcd ranges that contain a key, in a time that hardly depends on how many there are.

Each range is filed under the longest prefix that all its keys share. A lookup tries the key's prefixes of the
lengths that are in use.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right, insort
from collections import Counter
from collections.abc import Iterator
from typing import Generic, TypeVar

from raftos.state.domains import etcd

Item = TypeVar("Item")


class RangeIndex(Generic[Item]):
    def __init__(self) -> None:
        self._by_prefix: dict[bytes, dict[Item, tuple[bytes, bytes]]] = {}
        self._lengths: Counter[int] = Counter()
        self._bounds: list[bytes] = []

    def __bool__(self) -> bool:
        return bool(self._by_prefix)

    def __iter__(self) -> Iterator[Item]:
        return (item for items in self._by_prefix.values() for item in items)

    def add(self, item: Item, key: bytes, range_end: bytes) -> None:
        if (prefix := _shared_prefix(key, range_end)) not in self._by_prefix:
            self._by_prefix[prefix] = {}
            self._lengths[len(prefix)] += 1
        self._by_prefix[prefix][item] = key, range_end
        for bound in (key, range_end or key + b"\0"):
            insort(self._bounds, bound)

    def discard(self, item: Item, key: bytes, range_end: bytes) -> None:
        prefix = _shared_prefix(key, range_end)
        items = self._by_prefix.get(prefix, {})
        if not items.pop(item, None):
            return
        for bound in (key, range_end or key + b"\0"):
            del self._bounds[bisect_left(self._bounds, bound)]
        if not items:
            del self._by_prefix[prefix]
            self._lengths -= Counter([len(prefix)])

    def segment_of(self, key: bytes) -> int:
        """Keys of one segment match the same items. The numbers change with `add` and `discard`."""
        return bisect_right(self._bounds, key)

    def matching(self, key: bytes) -> list[Item]:
        return [
            item
            for length in self._lengths
            if length <= len(key) and (items := self._by_prefix.get(key[:length]))
            for item, (first, end) in items.items()
            if etcd.holds(first, end, key)
        ]


def _shared_prefix(key: bytes, range_end: bytes) -> bytes:
    if not range_end:
        return key
    if range_end == b"\0":
        return b""
    shorter = min(len(key), len(range_end))
    common = key[: next((at for at in range(shorter) if key[at] != range_end[at]), shorter)]
    is_prefix_range = len(key) > len(common) == len(range_end) - 1 and range_end[-1] == key[len(common)] + 1
    return key[: len(range_end)] if is_prefix_range else common
