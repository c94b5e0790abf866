"""Searches a stored folder by name, type, size and modification time."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator, Sequence
from typing import Literal

import msgspec

from raftos.client.core import Core
from raftos.common.patterns import name_matcher
from raftos.errors import InvalidInput
from raftos.state.domains.files import Attributes, FoundFiles, Open, Opened, Stat, Status, Walk
from raftos.state.domains.files.multipart_types import Found


class Match(msgspec.Struct, frozen=True):
    """A result of `find`. A folder has no size, version or time."""

    path: str
    kind: Literal["file", "folder"]
    size_bytes: int | None = None
    version: int | None = None
    modified_ms: int | None = None
    """The modification time that was stored with the file, or else the time of its upload."""


class Criteria:
    """The conditions of a search, which must all hold. Bounds are exclusive. Raises InvalidInput."""

    def __init__(
        self,
        *,
        names: Sequence[str],
        kind: str | None,
        sizes_bytes: tuple[int | None, int | None],
        times_ms: tuple[int | None, int | None],
    ) -> None:
        has_bounds = any(bound is not None for bound in (*sizes_bytes, *times_ms))
        if kind not in {None, "file", "folder"}:
            raise InvalidInput(f"`kind` must be 'file' or 'folder', not {kind!r}")
        if kind == "folder" and has_bounds:
            raise InvalidInput("a size or a time selects only files; `raftos fs du --depth` sizes folders")
        for name in names:
            if not name or "/" in name:
                raise InvalidInput(f"no name matches {name!r}; write a pattern without a slash, like '*.csv'")
        self._names = [name_matcher(name) for name in names]
        self._kind = "file" if has_bounds else kind
        self._sizes_bytes = sizes_bytes
        self._times_ms = times_ms

    def accept(self, match: Match) -> bool:
        name = match.path.rpartition("/")[2]
        return (
            self._kind in {None, match.kind}
            and (not self._names or any(matches(name) for matches in self._names))
            and _is_between(match.size_bytes or 0, *self._sizes_bytes)
            and _is_between(match.modified_ms or 0, *self._times_ms)
        )


def _is_between(value: int, low: int | None, high: int | None) -> bool:
    return (low is None or low < value) and (high is None or value < high)


async def find_pages(core: Core, path: str, criteria: Criteria, *, stale: bool) -> AsyncIterator[list[Match]]:
    """Yield the matches below a folder, each folder before its contents; or a file, if it matches."""
    status = await core.query(Stat(path), Status, stale=stale)
    if status.kind == "file":
        match = _file(path, await core.query(Open(path), Opened, stale=stale))
        yield [match] if criteria.accept(match) else []
        return
    base = path.rstrip("/") + "/"
    after = ""
    more = True
    while more:
        page = await core.query(Walk(path, after=after), FoundFiles, stale=stale)
        listed: list[Match] = []
        for each in page.items:
            listed += (Match(base + folder, "folder") for folder in _entered_folders(after, each.name))
            if each.version:
                listed.append(_file(base + each.name, each))
            after = each.name
        yield list(filter(criteria.accept, listed))
        more = page.more


def _entered_folders(previous: str, name: str) -> Iterator[str]:
    """Yield the folders that a walk enters between two names. It lists only explicitly created ones."""
    end = name.find("/")
    while end >= 0:
        if not previous.startswith(name[: end + 1]):
            yield name[:end]
        end = name.find("/", end + 1)


def _file(path: str, stored: Found | Opened) -> Match:
    mtime_ns = Attributes.from_headers(stored.headers).mtime_ns
    modified_ms = stored.modified_ms if mtime_ns is None else mtime_ns // 10**6
    return Match(path, "file", stored.size_bytes, stored.version, modified_ms)
