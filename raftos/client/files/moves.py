"""Follows the moves since a time, to find where the files of a path may be now."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterable

import msgspec

from raftos.client.core import Core
from raftos.errors import InvalidInput, TooLarge
from raftos.state.domains.files import ListMoves, PastMove, PastMoves, check_path

MAX_CARRIED = 20
"""A moved folder with more places in it is searched whole. Otherwise each move could double their number."""


async def moves_since(core: Core, path: str, at_ms: int) -> PastMoves:
    """Return all the moves since a time that concern a path."""
    query = ListMoves(path, at_ms)
    items: list[PastMove] = []
    while True:
        page = await core.query(query, PastMoves)
        items += page.items
        if page.next is None:
            return PastMoves(items, page.is_complete)
        query = msgspec.structs.replace(query, after=page.next)


class Places:
    """The paths to search. One stays after its files have moved on, because deleted files do not move."""

    def __init__(self, path: str, moves: Iterable[PastMove]) -> None:
        self._prefixes = [path.removesuffix("/") + "/"]
        """Sorted. Each ends in a slash, and none starts with another."""
        self.hidden: list[str] = []
        """The paths that were moved to where the caller cannot read."""
        for move in moves:
            if move.path is not None:
                self._follow(move.path, move.to)

    def paths(self) -> list[str]:
        return [prefix.removesuffix("/") or "/" for prefix in self._prefixes]

    def _follow(self, path: str, to: str | None) -> None:
        """Add the places to which a move has carried the searched files."""
        source = f"{path}/"
        carried = [source] if self._covers(source) else self._prefixes[self._under(source)]
        if to is None:
            self.hidden += [prefix.removesuffix("/") for prefix in carried]
            return
        arrived = [to + prefix.removeprefix(path) for prefix in carried]
        if len(arrived) > MAX_CARRIED or any(map(_is_too_long, arrived)):
            arrived = [f"{to}/"]
        for prefix in arrived:
            if not self._covers(prefix):
                self._prefixes[self._under(prefix)] = [prefix]

    def _covers(self, prefix: str) -> bool:
        """Whether a prefix is at or below one of the places."""
        position = bisect_right(self._prefixes, prefix)
        return position > 0 and prefix.startswith(self._prefixes[position - 1])

    def _under(self, prefix: str) -> slice:
        """Return the slice of the places that are at or below a prefix."""
        end = prefix.removesuffix("/") + "0"  # `0` follows `/`.
        return slice(bisect_left(self._prefixes, prefix), bisect_left(self._prefixes, end))


def _is_too_long(prefix: str) -> bool:
    """Whether a prefix exceeds the limits of a stored path."""
    try:
        check_path(prefix.removesuffix("/"))
    except (InvalidInput, TooLarge):
        return True
    return False
