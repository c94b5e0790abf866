"""Notices when the writer waits for the disk, because its pages are not in the kernel's page cache."""

from __future__ import annotations

import math
import sys
from collections.abc import Callable

SLOW_S = 0.05
"""Work that reads from the disk and takes this long would delay heartbeats if it stayed on the event loop."""
RECENT_S = 5.0
"""How long such a wait counts, because the next pages are probably not cached either."""
CACHED_BATCHES = 8
"""After this many large batches in a row that read nothing, the pages are back in the cache."""


class DiskWaits:
    """Times a block of work. A slow block that read nothing only lacked CPU, which a thread cannot cure."""

    def __init__(self) -> None:
        self.clock: Callable[[], float] = lambda: 0.0
        """Set by the driver. It decides only which thread applies a batch, and never a result."""
        self._began_s = 0.0
        self._blocks = 0
        self._waited_at = -math.inf
        self._cached_batches = 0
        self.reads = 0
        """How many blocks of work have read from the disk, however quickly."""

    @property
    def is_recent(self) -> bool:
        """Whether a block of work has waited for the disk within the last `RECENT_S`."""
        return self.clock() - self._waited_at < RECENT_S

    def begin(self) -> None:
        """Start timing a block of work."""
        self._began_s = self.clock()
        self._blocks = _blocks_read()

    def end(self, *, is_large: bool = False) -> None:
        """Record whether the block of work waited for the disk.

        Call it on the thread that called `begin`.
        """
        now = self.clock()
        if _blocks_read() > self._blocks:
            self.reads += 1
            self._cached_batches = 0
            if now - self._began_s >= SLOW_S:
                self._waited_at = now
        elif is_large:
            self._cached_batches += 1
            if self._cached_batches >= CACHED_BATCHES:
                self._waited_at = -math.inf


def _blocks_read() -> int:
    """Return how many blocks this thread has read from the disk; always 0 except on Linux."""
    if sys.platform != "linux":  # The public `machine` imports this module on every platform.
        return 0
    import resource

    return resource.getrusage(resource.RUSAGE_THREAD).ru_inblock
