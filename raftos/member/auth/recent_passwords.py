"""Remembers passwords that were just verified, because etcd's clients log in again for each stream.

It holds a keyed hash of each, only in memory. A changed password has another stored hash, and so no entry.
"""

from __future__ import annotations

import asyncio
import hmac
import os

REMEMBERED_S = 60.0
"""Short, because a copy of the member's memory would allow fast guesses at a remembered password."""


class RecentPasswords:
    def __init__(self) -> None:
        self._key = os.urandom(32)
        self._digests: set[bytes] = set()

    def has(self, password: str, password_hash: str | None) -> bool:
        """Return whether this password has recently matched this stored hash."""
        return self._digest(password, password_hash) in self._digests

    def add(self, password: str, password_hash: str | None) -> None:
        """Remember a match for `REMEMBERED_S`."""
        digest = self._digest(password, password_hash)
        self._digests.add(digest)
        asyncio.get_running_loop().call_later(REMEMBERED_S, self._digests.discard, digest)

    def _digest(self, password: str, password_hash: str | None) -> bytes:
        return hmac.digest(self._key, ascii((password_hash, password)).encode(), "sha256")
