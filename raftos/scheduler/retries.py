"""Where one task or group has failed, and how long its retry waits for other nodes."""

from __future__ import annotations

import msgspec

RETRY_WAIT_MS = 60_000
"""How long a retry waits for a node on which it has not failed."""
LAST_RETRY_WAIT_MS = 60 * 60_000
"""Long enough for ordinary tasks on the other nodes to end, because one more failure is final."""


class Retry(msgspec.Struct):
    """The failed attempts of one task or group.

    A group's attempt has failed on the node whose task ended first. The others usually just follow it.
    """

    failures: int = 0
    ready_ms: int = 0
    """When it was queued again, or when its backoff ends."""
    tried: set[str] = set()
    """The nodes of its failed attempts."""
    crashed_on: dict[str, int] = {}
    """Those of `failed_on` where the command was neither lost nor out of time, each with its task."""
    first_ends: dict[int, tuple[int, str]] = {}
    """When and on which node the first task ended, by attempt."""

    @property
    def failed_on(self) -> frozenset[str]:
        return frozenset(node for _, node in self.first_ends.values())

    def add(self, attempt: int, ended_ms: int, node: str) -> bool:
        """Record one task's part in a failed attempt, and return whether it ended first."""
        self.tried.add(node)
        if attempt not in self.first_ends:
            self.failures += 1
        elif self.first_ends[attempt][0] <= ended_ms:
            return False
        self.first_ends[attempt] = ended_ms, node
        return True

    def waits_until_ms(self, retries: int) -> int:
        """Return until when it waits for other nodes, given how many retries its submission allows."""
        is_last_retry = self.failures >= retries
        wait_ms = LAST_RETRY_WAIT_MS if is_last_retry else RETRY_WAIT_MS
        return self.ready_ms + wait_ms
