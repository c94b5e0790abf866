"""Counts repeated failures, so that they cannot displace the rest of the audit log.

A client that sends an outdated password every 10 s gets one entry immediately, a summary within a minute, and
then one summary per hour. After an hour without a repeat, the failure counts as new again.
"""

from __future__ import annotations

import msgspec

from raftos.rpc.access import LOGIN
from raftos.state.domains.audit import Noted

SUMMARY_MINUTES = 60
"""A lasting failure then takes 2,160 entries on each member in 90 days, of the 100,000 that are retained."""
MAX_FAILURES = 1_000
"""Bounds the memory. Further failures of authenticated callers are audited one by one."""
MAX_ADDRESSES = 5
"""Wrong passwords for a user from more addresses are counted together, because anyone can send them."""


class _Count(msgspec.Struct):
    unreported: int = 0
    minutes: int = 0
    is_summarized: bool = False


class RepeatedFailures:
    """Counts the repeats of each failure since its last audit entry."""

    def __init__(self) -> None:
        self._counts: dict[Noted, _Count] = {}

    def absorb(self, failure: Noted) -> bool:
        """Count a failure if it is a repeat. Return False if it needs an entry of its own."""
        is_login = failure.action == LOGIN.name
        if failure in self._counts:
            self.add(failure, 1)
            return True
        if is_login and self._count_addresses(failure.who) >= MAX_ADDRESSES:
            self.add(msgspec.structs.replace(failure, address=""), 1)
            return True
        if is_login or len(self._counts) < MAX_FAILURES:
            self._counts[failure] = _Count()
        return False

    def _count_addresses(self, user: str) -> int:
        """Count the addresses from which logins of this user have recently failed."""
        return sum(each.action == LOGIN.name and each.who == user for each in self._counts)

    def add(self, failure: Noted, times: int) -> None:
        """Count `times` further repeats of a failure."""
        self._counts.setdefault(failure, _Count()).unreported += times

    def take_all(self) -> list[tuple[Noted, int]]:
        """Return every unreported count, whether due or not, and start afresh."""
        counts = [(failure, count.unreported) for failure, count in self._counts.items() if count.unreported]
        self._counts.clear()
        return counts

    def end_minute(self) -> list[tuple[Noted, int]]:
        """Return the failures whose summary is due, each with its count since its last entry."""
        due = []
        for failure, count in list(self._counts.items()):
            count.minutes += 1
            has_ended = count.minutes >= SUMMARY_MINUTES
            if count.unreported and (has_ended or not count.is_summarized):
                due.append((failure, count.unreported))
                self._counts[failure] = _Count(is_summarized=True)
            elif has_ended:
                del self._counts[failure]
        return due
