"""Schedules end, and match a minute-by-minute search, around every kind of clock change."""

from datetime import UTC, datetime
from itertools import takewhile
from zoneinfo import ZoneInfo

import pytest

from raftos.common.cron import Schedule

pytestmark = pytest.mark.timeout(20)

DAY_MS = 86_400_000
CHANGES = [
    ("Pacific/Chatham", "2027-04-04"),
    ("Pacific/Chatham", "2027-09-26"),
    ("Australia/Lord_Howe", "2027-04-04"),
    ("Australia/Lord_Howe", "2027-10-03"),
    ("Antarctica/Troll", "2027-10-31"),
    ("America/Havana", "2027-11-07"),
    ("America/Santiago", "2027-09-05"),
    ("Europe/Berlin", "2027-10-31"),
]
RULES = {
    "0 */2 * * *": lambda at: at.minute == 0 and at.hour % 2 == 0,
    "50 */3 * * *": lambda at: at.minute == 50 and at.hour % 3 == 0,
    "*/20 2 * * *": lambda at: at.minute % 20 == 0 and at.hour == 2,
    "*/30 * * * *": lambda at: at.minute % 30 == 0,
}


def ms_of(day):
    return int(datetime.fromisoformat(day).replace(tzinfo=UTC).timestamp() * 1000)


@pytest.mark.parametrize(("zone", "day"), CHANGES)
@pytest.mark.parametrize("expression", RULES)
def test_wildcard_schedule_runs_whenever_the_clock_matches(expression, zone, day):
    start_ms = ms_of(day) - DAY_MS
    end_ms = ms_of(day) + DAY_MS
    expected = [
        each
        for each in range(start_ms + 300_000, end_ms + 1, 300_000)
        if RULES[expression](datetime.fromtimestamp(each // 1000, ZoneInfo(zone)))
    ]
    schedule = Schedule(expression, zone)
    assert list(takewhile(end_ms.__ge__, schedule.after(start_ms))) == expected
    assert [next(schedule.after(each)) for each in expected[:-1]] == expected[1:]
    assert schedule.latest(start_ms - 10 * DAY_MS, end_ms, len(expected)) == expected


def test_schedule_that_matches_only_skipped_times_ends():
    assert list(Schedule("* 2 25-31 3 */7", "Europe/Berlin").after(ms_of("2027-01-01"))) == []


def test_latest_does_not_visit_a_dense_past():
    end_ms = ms_of("2027-02-01")
    latest = Schedule("* * * * 1 *", "UTC").latest(0, ms_of("2027-12-01"), 3)
    assert latest == [end_ms - 3_000, end_ms - 2_000, end_ms - 1_000]
