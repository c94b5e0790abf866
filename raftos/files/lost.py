"""Tracks the chunks that repair found on no live member, and decides which ones maintenance may ignore.

A lost chunk is **expendable** if no file version contains it, or if it had one replica and no current version
contains it. Repair keeps looking for it, and `fs fsck` reports the versions.
"""

from __future__ import annotations

import asyncio
import time

from raftos.files.groups import Groups
from raftos.state.domains import files

REVIEW_S = 2.0
REVIEW_REST = 50
"""A review scans all versions, so a pause of this many times its duration follows."""
MAX_REVIEWED = 100_000
"""With more lost chunks, as during a restore, a review would take too much memory, and none is expendable."""


class LostChunks:
    def __init__(self, groups: Groups) -> None:
        self._groups = groups
        self._lost: dict[int, frozenset[bytes]] = {}
        self._expendable: dict[int, frozenset[bytes]] = {}
        self._proved: set[int] = set()
        self.noticed = asyncio.Event()
        """Set by the first loss, to start the reviews."""

    @property
    def groups(self) -> list[int]:
        """The placement groups with lost chunks."""
        return list(self._lost)

    def record(self, group: int, names: frozenset[bytes], *, is_proved: bool) -> None:
        """Record lost chunks. The loss is proved if every disk of every member was searched."""
        if not self._lost:
            self.noticed.set()
        self._lost[group] = names
        if is_proved:
            self._proved.add(group)
        else:
            self._proved.discard(group)

    def discard(self, group: int) -> None:
        """Drop what is recorded about a placement group's lost chunks."""
        self._lost.pop(group, None)
        self._expendable.pop(group, None)
        self._proved.discard(group)

    def are_proved(self, group: int, names: frozenset[bytes]) -> bool:
        """Return whether a search of every disk has proved all these chunks lost."""
        return group in self._proved and names <= self._lost[group]

    def are_expendable(self, group: int, names: frozenset[bytes]) -> bool:
        """Return whether the last review found that maintenance may ignore the loss of these chunks."""
        return group in self._expendable and names <= self._expendable[group]

    async def review(self) -> float | None:
        """Look up the versions of the lost chunks. Returns the pause before the next review, if any."""
        began_s = time.monotonic()
        lost = dict(self._lost) if sum(map(len, self._lost.values())) <= MAX_REVIEWED else {}
        versions = await self._groups.versions_with(set().union(*lost.values()))
        retained = {name for each in versions for name in each.chunks}
        current = {
            name for each in versions if each.is_newest and not each.is_deleted for name in each.chunks
        }
        self._expendable = {
            group: names - (current if files.copies_of(group) == 1 else retained)
            for group, names in lost.items()
            if group in self._lost
        }
        return max(REVIEW_S, REVIEW_REST * (time.monotonic() - began_s)) if self._lost else None
