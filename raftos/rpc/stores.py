"""The report of a member on the chunks it keeps: soft, in no log, and part of its `Report`."""

from __future__ import annotations

import msgspec


class StoreReport(msgspec.Struct, frozen=True, kw_only=True):
    """A member's store as it is now."""

    capacity_bytes: int = 0
    free_bytes: int = 0
    """Above the floor that stays free; at 0 it takes nothing more."""
    used_bytes: int = 0
    revision: int = 0
    """The newest revision of a group that it has acted on: what follows is as of that placement."""
    lacking: dict[int, int] = {}
    """By group that it holds, how many stored chunks it lacks."""
    lacking_ms: int = 0
    """For how long it has lacked anything."""
    former: list[int] = []
    """Groups that it does not hold any more, and still has chunks of."""
    damaged: int = 0
    """Chunks that were found damaged here and are not replaced yet."""
