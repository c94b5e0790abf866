"""Which backups a prune keeps. The rules are those of `restic forget`, in UTC."""

from __future__ import annotations

from collections import defaultdict
from datetime import UTC, datetime
from typing import NamedTuple

from raftos.backup.results import Backup
from raftos.errors import InvalidInput


class Retention(NamedTuple):
    """Keep the `last` backups, and the newest one of that many days, ISO weeks and months that have one."""

    last: int = 0
    daily: int = 0
    weekly: int = 0
    monthly: int = 0

    def validate(self) -> None:
        if min(self) < 0 or max(self) < 1:
            raise InvalidInput("keep at least 1 backup, and give no negative number")


class Selection:
    """Applies the rules to one cluster's backups, from the newest to the oldest."""

    def __init__(self, retention: Retention) -> None:
        self._retention = retention
        self._covered: defaultdict[str, set[object]] = defaultdict(set)
        self.is_empty = True

    def wants(self, backup: Backup, *, is_oldest: bool) -> bool:
        """A rule that has too few periods also keeps the oldest backup."""
        periods = _periods(backup)
        return any(
            len(self._covered[rule]) < count and (is_oldest or periods[rule] not in self._covered[rule])
            for rule, count in self._retention._asdict().items()
        )

    def count(self, backup: Backup) -> None:
        """Let an intact backup stand for its periods."""
        self.is_empty = False
        for rule, period in _periods(backup).items():
            self._covered[rule].add(period)


def _periods(backup: Backup) -> dict[str, object]:
    day = datetime.fromtimestamp(backup.created_ms // 1000, UTC).date()
    return {
        "last": backup.id,
        "daily": day,
        "weekly": day.isocalendar()[:2],
        "monthly": (day.year, day.month),
    }
