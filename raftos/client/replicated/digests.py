"""The digests of one replica's state, and their comparison with the instance's seals."""

from __future__ import annotations

import shlex
import time
from collections.abc import Callable
from typing import NamedTuple

from raftos.errors import Diverged
from raftos.state.domains.replicated import Seal

TIME_SHARE = 0.02
"""Of a process's time, for digests. A large state is therefore sealed less often."""
MIN_REST_S = 0.01
"""A seal in every append would cost a small state's calls about 8% more CPU time, also in the members."""
MAX_REST_S = 60.0
"""A measurement can include other work of the process, which must not suspend sealing for long."""


def rest_after(spent_s: float) -> float:
    """Return the monotonic time from which work that took `spent_s` may be repeated."""
    rest_s = max(spent_s / TIME_SHARE, MIN_REST_S)
    return time.monotonic() + min(rest_s, MAX_REST_S)


class Digest(NamedTuple):
    seal: Seal
    queries: int
    """How often the replica had run queries by then."""


class Digests:
    """`take` and `compare` need the replica's lock. `expect` must not run while records are applied."""

    def __init__(self, name: str) -> None:
        self._name = name
        self.matched = Seal()
        """The newest seal that the replica has matched."""
        self.passed = 0
        """The record of the newest seal that it has matched, or that is from before its snapshot."""
        self._taken: dict[int, Digest] = {}
        """By record, since `matched`."""
        self._expected: dict[int, str | None] = {}
        """The digest of each sealed record that is still to be compared; None for a marked record."""
        self._queries = 0
        self._verified = Digest(Seal(), queries=0)
        """Known to be right. An earlier digest may not be, because a command can undo a query's change."""
        self._rested_at_s = 0.0

    def note_query(self) -> None:
        self._queries += 1

    def note_verified(self, digest: Digest) -> None:
        if not self.is_verified(digest):
            self._verified = digest

    def is_verified(self, digest: Digest) -> bool:
        """Whether no query can have affected a digest."""
        verified = self._verified
        return digest.queries == verified.queries and digest.seal.number >= verified.seal.number

    @property
    def has_unverified_queries(self) -> bool:
        return self._queries > self._verified.queries

    def rest_s(self) -> float:
        """Return how long the next digest should wait."""
        return self._rested_at_s - time.monotonic()

    def get(self, number: int) -> Digest | None:
        return self._taken.get(number)

    def take(self, position: int, compute: Callable[[], str]) -> Digest:
        """Return the digest of the current state, which is that after the record `position`."""
        if position not in self._taken:
            began_s = time.thread_time()
            self._taken[position] = Digest(Seal(position, compute()), self._queries)
            self._rested_at_s = rest_after(time.thread_time() - began_s)
        return self._taken[position]

    def expect(self, position: int, seal: Seal | None, marked: int) -> None:
        """Note an instance's seal and mark, before the records that were read with them are applied."""
        if marked and marked >= position and marked not in self._taken:
            self._expected.setdefault(marked, None)
        if seal is None or seal.number <= self.passed:
            return
        if seal.number >= position or seal.number in self._taken:
            self._expected[seal.number] = seal.digest
        else:
            self.passed = seal.number

    def is_due(self, position: int) -> bool:
        """Whether `compare` has work."""
        return bool(self._expected) and min(self._expected) <= position

    def compare(self, position: int, compute: Callable[[], str]) -> None:
        """Digest a marked record, and compare a sealed one. Raises Diverged."""
        while self.is_due(position):
            number = min(self._expected)
            expected = self._expected.pop(number)
            own = self.take(position, compute) if number == position else self._taken[number]
            if expected is None:
                continue
            if own.seal.digest != expected:
                raise self._diverged(own)
            self.note_verified(own)
            self.matched = own.seal
            self.passed = number
            self._taken = {later: digest for later, digest in self._taken.items() if later > number}

    def _diverged(self, own: Digest) -> Diverged:
        number = own.seal.number
        about_queries = "" if self.is_verified(own) else "If a query has changed the state, correct it. "
        return Diverged(
            f"this program computes another state for {self._name!r} after record {number} than the one that "
            f"sealed it. {about_queries}Restore the code, libraries and settings that its commands use, and "
            "change them in a new version. A command must not depend on a clock, random numbers or the order "
            "of a set. If the seal is wrong, stop the program that wrote it, run "
            f"`raftos replicated rewind {shlex.quote(self._name)} --keep-records --to RECORD` with a record "
            "from before that program's first call, so that its snapshots go too, and call "
            "`client.replicated.snapshot` from the right program. `raftos replicated ls` shows the earliest "
            "record under HISTORY"
        )
