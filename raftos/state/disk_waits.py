"""Notices when the writer waits for the disk, because its pages are not in the kernel's page cache."""

from __future__ import annotations

import math
import sys
from collections.abc import Callable

SLOW_S = 0.05
RECENT_S = 5.0


class DiskWaits:
    """Times a block of work. A slow block that read nothing only lacked CPU, which a thread cannot cure."""

    def __init__(self) -> None:
        self.clock: Callable[[], float] = lambda: 0.0
        """Set by the driver. It decides only which thread applies a batch, and never a result."""
        self._began_s, self._blocks, self._waited_at = 0.0, 0, -math.inf

    @property
    def is_recent(self) -> bool:
        return self.clock() - self._waited_at < RECENT_S

    def begin(self) -> None:
        self._began_s, self._blocks = self.clock(), _blocks_read()

    def end(self) -> None:
        """Call it on the thread that called `begin`."""
        now = self.clock()
        if now - self._began_s >= SLOW_S and _blocks_read() > self._blocks:
            self._waited_at = now


def _blocks_read() -> int:
    if sys.platform != "linux":  # The public `machine` imports this module on every platform.
        return 0
    import resource

    return resource.getrusage(resource.RUSAGE_THREAD).ru_inblock
