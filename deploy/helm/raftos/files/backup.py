"""The program of the backups' CronJob, and of the Job that sets their maximum age.

    create TARGET [OPTION ...]    make a backup; start TARGET only if it is not the schedule's last target
    maxage DURATION               set the maximum age of backups
    maxage --schedule SCHEDULE    derive that age from a CronJob's schedule, unless an operator has set one

The cluster's keys record the last target and the last age, so they outlast a reinstall and need no Role.
BACKUP_CLAIM names the claim that holds a directory target, because all claims are mounted at the same path.
The program uses only the standard library and the `raftos` command, so older images can run it.
"""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
import time
from datetime import date, timedelta
from itertools import pairwise

TARGET_KEY = ".backup-schedule/target"
MAX_AGE_KEY = ".backup-schedule/max-age-ms"
RETRY_S = 2.0

# The CLI's exit codes.
MALFORMED = 2
NOT_FOUND = 3

HOUR_S = 3600
DAY_S = 24 * HOUR_S
SLACK_S = 2 * HOUR_S
"""The least time for a backup to finish. A change to winter time takes one of these hours."""
MAX_AGE_S = 3650 * DAY_S
"""The cluster accepts no more."""
CALENDAR = [date(2001, 1, 1) + timedelta(days) for days in range(28 * 366)]
"""Dates and weekdays repeat after 28 years."""
MONTHS = ("jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec")
WEEKDAYS = ("sun", "mon", "tue", "wed", "thu", "fri", "sat")
NUMBERS = {name: number for names in (enumerate(MONTHS, 1), enumerate(WEEKDAYS)) for number, name in names}
ALIASES = {
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
    "@monthly": "0 0 1 * *",
    "@weekly": "0 0 * * 0",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@hourly": "0 * * * *",
}
UNITS_S = {"h": HOUR_S, "m": 60, "s": 1}


def values_of(field: str, first: int, last: int) -> list[int]:
    """Return the numbers that a field of a schedule selects, in order. Raises ValueError."""
    found: set[int] = set()
    for part in field.lower().split(","):
        span, _, step = part.partition("/")
        if span in {"*", "?"}:
            ends = [first, last]
        else:
            ends = [int(NUMBERS.get(each, each)) for each in span.split("-")]
        if step and len(ends) == 1:
            ends.append(last)
        found.update(range(ends[0], ends[-1] + 1, int(step or 1)))
    return sorted(found)


def days_of(day: str, month: str, weekday: str) -> list[date]:
    """Return the dates that match. If both the day and the weekday are restricted, either may."""
    days = values_of(day, 1, 31)
    months = values_of(month, 1, 12)
    weekdays = values_of(weekday, 0, 6)
    parts = {part.removesuffix("/1") for part in f"{day},{weekday}".split(",")}
    combine = all if parts & {"*", "?"} else any
    return [
        each
        for each in CALENDAR
        if each.month in months and combine((each.day in days, each.isoweekday() % 7 in weekdays))
    ]


def longest_gap_s(schedule: str) -> int:
    """Return the longest time between two runs, as Kubernetes reads a schedule. Raises ValueError."""
    if schedule.startswith("@every "):
        amounts = re.findall(r"([\d.]+)(h|m(?!s)|s)", schedule)
        return round(sum(float(amount) * UNITS_S[unit] for amount, unit in amounts))
    minute, hour, day, month, weekday = ALIASES.get(schedule, schedule).split()
    times_s = [
        hours * HOUR_S + minutes * 60
        for hours in values_of(hour, 0, 23)
        for minutes in values_of(minute, 0, 59)
    ]
    gap_days = max((later - earlier).days for earlier, later in pairwise(days_of(day, month, weekday)))
    between_days_s = gap_days * DAY_S - (max(times_s) - min(times_s))
    return max([between_days_s, *(later - earlier for earlier, later in pairwise(times_s))])


def derived_age_s(schedule: str) -> int:
    """Return one and a half times the longest gap. A schedule that never runs counts as a daily one."""
    try:
        gap_s = longest_gap_s(schedule)
    except ValueError:
        sys.stderr.write(f"the schedule {schedule!r} never starts a backup\n")
        gap_s = DAY_S
    return min(gap_s + max(gap_s // 2, SLACK_S), MAX_AGE_S)


def request(*arguments: str) -> str:
    """Run the CLI until the cluster responds, as long as the Job's deadline allows. Empty if not found."""
    while True:
        done = subprocess.run(("raftos", *arguments), stdout=subprocess.PIPE, text=True, check=False)
        if done.returncode in {0, NOT_FOUND}:
            return done.stdout.strip()
        if done.returncode == MALFORMED:
            sys.exit(MALFORMED)
        time.sleep(RETRY_S)


def set_max_age(duration: str) -> None:
    status = json.loads(request("backup", "status", f"--max-age={duration}", "--output=json"))
    request("kv", "put", MAX_AGE_KEY, str(status["max_age_ms"] or 0))


def follow_schedule(schedule: str) -> None:
    """Set the derived age, unless the cluster has one that this program did not set."""
    age_ms = json.loads(request("backup", "status", "--output=json"))["max_age_ms"]
    if age_ms and str(age_ms) != request("kv", "get", MAX_AGE_KEY):
        sys.stderr.write("keeping the maximum age that an operator has set\n")
    else:
        set_max_age(f"{derived_age_s(schedule)}s")


def run(*arguments: str) -> int:
    """Run the CLI once, and return its exit code. It gets SIGTERM too, so that it unlocks the target."""
    with subprocess.Popen(("raftos", *arguments)) as process:
        signal.signal(signal.SIGTERM, lambda *_: process.terminate())
        code = process.wait()
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    return code


def last_target() -> str | None:
    """Return the target of the schedule's last backup, if it has made one. Exits if that is unknown."""
    done = subprocess.run(("raftos", "kv", "get", TARGET_KEY), capture_output=True, text=True, check=False)
    if done.returncode == NOT_FOUND:
        return None
    if done.returncode:
        sys.stderr.write(done.stderr)
        sys.exit(done.returncode)
    return done.stdout.strip()


def create(target: str, *options: str) -> None:
    claim = os.environ.get("BACKUP_CLAIM")
    place = f"{claim}:{target}" if claim else target
    last = last_target()
    # The option comes only with a second attempt, because older images do not have it.
    code = run("backup", "create", target, *options)
    must_exist = place == last
    if code == NOT_FOUND and must_exist:
        sys.stderr.write(
            f"This schedule has made backups in {place}. If they are lost, run "
            f"`raftos kv put {TARGET_KEY} lost`, and its next run starts the target again.\n"
        )
    elif code == NOT_FOUND:
        sys.stderr.write(f"Starting {place}, because it is new to this schedule.\n")
        code = run("backup", "create", target, *options, "--new-target")
    # An incomplete backup exits 1, and leaves the record to the next complete one.
    if not code and place != last:
        code = run("kv", "put", TARGET_KEY, place)
    sys.exit(code)


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["create", *words]:
            create(*words)
        case ["maxage", "--schedule", word]:
            follow_schedule(word)
        case ["maxage", word]:
            set_max_age(word)
        case _:
            sys.exit(__doc__)
