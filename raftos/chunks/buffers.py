"""Reusable, page-aligned buffers for whole chunks.

Fresh memory costs a page fault per page, which is more than all the copying. Alignment lets content go from a
socket to the disk without a copy, bypassing the page cache.
"""

from __future__ import annotations

import mmap
import threading

from raftos.chunks.content import CHUNK_BYTES

PAGE_BYTES = 4096


class Buffers:
    """A pool of buffers of the maximum chunk size. At most `max_idle` unused ones are retained."""

    def __init__(self, max_idle: int) -> None:
        self._max_idle = max_idle
        self._free: list[memoryview] = []
        self._lock = threading.Lock()

    def take(self) -> memoryview:
        with self._lock:
            if self._free:
                return self._free.pop()
        return memoryview(mmap.mmap(-1, CHUNK_BYTES))

    def give(self, buffer: memoryview) -> None:
        """Return a buffer to the pool. The buffer must be whole, not a slice, and no longer in use."""
        with self._lock:
            if len(self._free) < self._max_idle:
                self._free.append(buffer)
