"""Derives the maximum age of backups from their timer's schedule."""

import re
from datetime import datetime
from itertools import pairwise

from .system import run

RUNS = 10_000
"""Enough to find the weekend in a schedule that runs every minute of the other days."""
MIN_SLACK_S = 120
"""systemd starts a timer up to a minute late, and the backup then has to finish."""
DAY_S = 86_400
MAX_AGE_S = 3650 * DAY_S
"""The highest that the cluster accepts."""


def max_age_of(schedule: str) -> int:
    """Return one and a half times the longest pause of an `OnCalendar` value, in seconds.

    A schedule that does not repeat counts as daily, so that it raises the alarm.
    """
    command = ("systemd-analyze", "calendar", f"--iterations={RUNS}", "--", schedule)
    shown = run(*command, environment={"TZ": "UTC"}).stdout
    found = re.findall(r"(?:Next elapse|#\d+): \w+ (\S+ \S+) UTC", shown)
    times = [datetime.fromisoformat(each) for each in found]
    pauses_s = [int((later - earlier).total_seconds()) for earlier, later in pairwise(times)]
    longest_s = max(pauses_s, default=DAY_S)
    return min(longest_s + max(longest_s // 2, MIN_SLACK_S), MAX_AGE_S)
