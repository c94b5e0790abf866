"""The size and free space of a filesystem, and the reserve that chunks leave free."""

from __future__ import annotations

import os
from pathlib import Path
from typing import NamedTuple

FLOOR_SHARE = 20
MAX_FLOOR_BYTES = 10 * 1024**3
MIN_FLOOR_BYTES = 256 * 1024**2
"""Chunks must stop before the state does. On a disk under 1 GiB, the floor is a quarter instead."""


class Space(NamedTuple):
    capacity_bytes: int
    available_bytes: int

    @property
    def floor_bytes(self) -> int:
        least_bytes = min(self.capacity_bytes // 4, MIN_FLOOR_BYTES)
        return max(least_bytes, min(self.capacity_bytes // FLOOR_SHARE, MAX_FLOOR_BYTES))


def space_of(folder: Path) -> Space:
    found = os.statvfs(folder)
    return Space(found.f_blocks * found.f_frsize, found.f_bavail * found.f_frsize)
