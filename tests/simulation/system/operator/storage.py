"""Hot and cold disks that a few chunks can fill, and few placement groups, so that a seed is cheap."""

from __future__ import annotations

import itertools
import os
import stat
import time
from functools import lru_cache
from pathlib import Path

from raftos.chunks.cold import ColdTier
from raftos.chunks.content import name_of
from raftos.chunks.space import MIN_FLOOR_BYTES
from raftos.control import chunk_placement
from raftos.state.domains import files
from raftos.state.domains.files import replication, spec

GROUPS = 32
SLOT_BYTES = 24 * 2**20
"""The space that a large chunk takes, whatever its size. Nothing else takes any."""
AMPLE_SLOTS = 100
HOT = "data/files"
COLD = "cold"


class Storage:
    def __init__(self, cluster):
        self._runtime = cluster.runtime
        self.slots = {}
        """By host and tier, how many large chunks fit on a disk that is not ample."""
        self.is_counting = False
        """Whether chunks take space yet. The first uploads would otherwise wait for demotions."""
        self._fsync = os.fsync
        self._unlink = os.unlink
        self._used_slots = lru_cache(used_slots)
        patch = cluster.patch
        patch.setattr(os, "statvfs", self._statvfs)
        patch.setattr(os, "fsync", self._date_and_sync)
        patch.setattr(os, "fdatasync", self._date_and_sync)
        patch.setattr(os, "unlink", self._unlink_and_recount)
        patch.setattr(time, "process_time", itertools.count(step=0.2).__next__)
        # Both tiers are really on one filesystem, where the cold one would add no capacity.
        patch.setattr(ColdTier, "capacity_bytes", AMPLE_SLOTS * SLOT_BYTES)
        for module in (files, spec, chunk_placement):
            patch.setattr(module, "GROUPS", GROUPS)
        patch.setattr(replication, "_groups_of", spec.groups_of)
        for cached in (chunk_placement._ranked, chunk_placement._plan_placement):
            patch.setattr(chunk_placement, cached.__name__, lru_cache(cached.__wrapped__))

    def _date_and_sync(self, descriptor):
        """Give a file the simulated time, which decides the order of demotion."""
        os.utime(descriptor, (time.time(), time.time()))
        self._fsync(descriptor)
        if stat.S_ISDIR(os.fstat(descriptor).st_mode):
            self._used_slots.cache_clear()

    def _unlink_and_recount(self, path, **options):
        self._unlink(path, **options)
        self._used_slots.cache_clear()

    def _statvfs(self, path):
        host = self._runtime.current.host
        tier = COLD if f"/{COLD}/" in str(path) else HOT
        slots = self.slots.get((host, tier), AMPLE_SLOTS)
        used = min(slots, self._used_slots(host, tier)) if self.is_counting and slots < AMPLE_SLOTS else 0
        capacity_bytes = slots * SLOT_BYTES + min(slots * SLOT_BYTES // 3, MIN_FLOOR_BYTES)
        free_bytes = capacity_bytes - used * SLOT_BYTES
        return os.statvfs_result((1, 1, capacity_bytes, free_bytes, free_bytes, *[2**24] * 3, 0, 255))


def directories(host, tier):
    return [host.disk.path / HOT] if tier == HOT else sorted((host.disk.path / COLD).glob("*"))


def used_slots(host, tier):
    return sum(len(names) for each in directories(host, tier) for _, _, names in os.walk(each / "chunks"))


def has_replica(host, content):
    """Whether a host has a large chunk on either tier, in a directory that it can read."""
    name = name_of(content).hex()
    readable = [each for each in directories(host, COLD) if (each / "owner.json").exists()]
    return any(Path(each, "chunks", name[:2], name).exists() for each in (*directories(host, HOT), *readable))
