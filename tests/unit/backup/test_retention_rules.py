"""Which backups each retention rule keeps, over several years."""

from datetime import UTC, datetime

import pytest

from raftos.backup.results import Backup
from raftos.backup.retention import Retention, Selection

SAME_DAY_EACH_YEAR = ["2023-03-15", "2024-03-15", "2025-03-15", "2026-03-15"]
"""All are in ISO week 11, so only the year distinguishes their periods."""
AROUND_NEW_YEAR = ["2025-12-27", "2025-12-28", "2025-12-29", "2025-12-31", "2026-01-01"]
"""The first ISO week of 2026 begins on 29 December."""
AROUND_MIDNIGHT = ["2025-12-31 00:00:00", "2025-12-31 23:59:59", "2026-01-01 00:00:00"]
TWICE_A_MONTH = [
    f"{year}-{month:02}-{day}" for year in (2024, 2025, 2026) for month in range(1, 13) for day in (10, 20)
]

# The rules, the times of all backups, and the times of those that stay.
CASES = {
    "same day of other years": (Retention(daily=3), SAME_DAY_EACH_YEAR, SAME_DAY_EACH_YEAR[1:]),
    "same week of other years": (Retention(weekly=3), SAME_DAY_EACH_YEAR, SAME_DAY_EACH_YEAR[1:]),
    "same month of other years": (Retention(monthly=3), SAME_DAY_EACH_YEAR, SAME_DAY_EACH_YEAR[1:]),
    "24 months": (
        Retention(monthly=24),
        TWICE_A_MONTH,
        [f"{year}-{month:02}-20" for year in (2025, 2026) for month in range(1, 13)],
    ),
    "week spans two years": (Retention(weekly=2), AROUND_NEW_YEAR, ["2025-12-28", "2026-01-01"]),
    "month ends with the year": (Retention(monthly=2), AROUND_NEW_YEAR, ["2025-12-31", "2026-01-01"]),
    "day ends at midnight UTC": (Retention(daily=2), AROUND_MIDNIGHT, AROUND_MIDNIGHT[1:]),
    "too few periods keep the oldest": (
        Retention(monthly=3),
        AROUND_NEW_YEAR,
        ["2025-12-27", "2025-12-31", "2026-01-01"],
    ),
    "one backup counts for every rule": (
        Retention(last=2, monthly=3),
        TWICE_A_MONTH,
        ["2026-10-20", "2026-11-20", "2026-12-10", "2026-12-20"],
    ),
}


def backup_at(time):
    created = datetime.fromisoformat(time).replace(tzinfo=UTC)
    return Backup(
        id=time,
        created_ms=int(created.timestamp()) * 1000,
        cluster_id="c1",
        index=1,
        revision=1,
        files=0,
        size_bytes=0,
        added_bytes=0,
        encrypted=False,
        complete=True,
    )


@pytest.mark.parametrize(("retention", "times", "expected"), CASES.values(), ids=CASES)
def test_newest_backup_of_each_period_stays(retention, times, expected):
    selection = Selection(retention)
    kept = []
    for time in reversed(times):
        backup = backup_at(time)
        if selection.wants(backup, is_oldest=time == times[0]):
            selection.count(backup)
            kept.append(time)
    assert sorted(kept) == expected
