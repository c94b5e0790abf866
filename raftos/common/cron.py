"""Parses cron expressions and computes their occurrences.

Time zone data differs between hosts, so the replicated state machine, which must be deterministic, never
evaluates a schedule. `Schedule` accepts only what members of every version do; the client rewrites other
spellings with `normalize_expression` and `normalize_zone`.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta, tzinfo
from functools import lru_cache
from heapq import merge
from itertools import islice, takewhile, tee
from zoneinfo import ZoneInfo, available_timezones

from cronsim import CronSim, CronSimError

from raftos.errors import InvalidInput

_ALIASES = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
}
_WEEKDAYS = {name: number for number, name in enumerate(("SUN", "MON", "TUE", "WED", "THU", "FRI", "SAT"))}
_WEEKDAYS |= {str(number): number for number in range(8)}
_FIELD_SIZES = {"weekday": 7, "month": 12, "day": 31, "hour": 24, "minute": 60, "second": 60}
"""The number of values in each field, from the last field to the first."""
_MAX_SKIPPED_YEARS = 28
"""A schedule has ended if clock changes skip all its times for this long; then the calendar repeats."""


def normalize_expression(expression: str) -> str:
    """Use single spaces, and rewrite weekday ranges that wrap around Sunday, like `SAT-SUN` or `FRI-MON`."""

    def unwrap(term: str) -> str:
        days, slash, step = term.partition("/")
        first, _, last = days.partition("-")
        start = _WEEKDAYS.get(first.upper(), 0)
        end = _WEEKDAYS.get(last.upper(), 7)
        if start <= end or (end and slash):
            return term
        return f"{first}-7,0-{last}" if end else f"{first}-7{slash}{step}"

    fields = expression.split()
    return " ".join([*fields[:-1], *(",".join(map(unwrap, each.split(","))) for each in fields[-1:])])


def normalize_zone(name: str) -> str:
    """Return a time zone's name in the capitalization of the IANA database; an unknown one is unchanged."""
    if name.upper() == "UTC":
        return name
    return {each.lower(): each for each in available_timezones()}.get(name.strip().lower(), name)


def check_steps(expression: str) -> None:
    """Raise InvalidInput for a step beyond its field's range, such as `*/90` for minutes.

    `Schedule` accepts these, because stored triggers may have them.
    """
    for field, (name, size) in zip(reversed(expression.split()), _FIELD_SIZES.items(), strict=False):
        if any(float(step) > size for step in re.findall("/([0-9]+)", field)):
            raise InvalidInput(
                f"in the cron expression {expression!r}, {field} matches only its first {name}: a step does "
                f"not carry over into the next field, so it can be at most {size}; list the times instead"
            )


def zone_of(name: str) -> tzinfo:
    """Return the time zone with this IANA name. Raises InvalidInput if it is unknown.

    `localtime` is rejected too, because its meaning would depend on which member is the leader.
    """
    try:
        return UTC if name.upper() == "UTC" else ZoneInfo("" if name == "localtime" else name)
    except (KeyError, ValueError, OSError, TypeError, RecursionError):
        raise InvalidInput(f"unknown time zone {name!r}; use an IANA name like Europe/Berlin") from None


class Schedule:
    """A cron expression in a time zone. Times are milliseconds since 1970. Raises InvalidInput."""

    def __init__(self, expression: str, zone: str) -> None:
        self.zone = zone_of(zone)
        fields = _ALIASES.get(expression.strip().lower(), expression)
        try:
            parsed = CronSim(fields, datetime(2000, 1, 1, tzinfo=UTC))
        except (CronSimError, ValueError) as error:
            raise InvalidInput(
                f"{str(error).lower()} in the cron expression {expression!r}; "
                "write [SECOND] MINUTE HOUR DAY MONTH WEEKDAY, like '30 2 * * *'"
            ) from None
        if next(parsed, None) is None:
            raise InvalidInput(f"the cron expression {expression!r} matches no date")
        # The cronsim library handles daylight saving only in expressions without a seconds field, so it gets
        # the other five fields, and this class adds the seconds.
        self._minutes = " ".join(fields.split()[-5:])
        self._seconds = sorted(parsed.seconds)
        self._has_fixed_times = not any(field.startswith("*") for field in fields.split()[-5:-3])

    def after(self, time_ms: int) -> Iterator[int]:
        """Yield the schedule's occurrences after `time_ms`, in strictly ascending order."""
        for minute_s in self._minutes_after(time_ms // 1000 - 60):
            for second in self._seconds:
                if (found_ms := (minute_s + second) * 1000) > time_ms:
                    time_ms = found_ms
                    yield found_ms

    def _minutes_after(self, time_s: int) -> Iterator[int]:
        """Yield the matching minutes in seconds since 1970, in order; some may repeat or precede `time_s`."""
        start = datetime.fromtimestamp(time_s, self.zone)
        if self._has_fixed_times or self.zone is UTC:
            return (int(minute.timestamp()) for minute in CronSim(self._minutes, start))
        # For the other schedules, cronsim can loop forever at a clock change that is not on the hour. So it
        # searches without a zone. In the first pass of a repeated hour, earlier readings are still to come.
        repeated = start.replace(fold=1).timestamp() - start.timestamp()
        reading = start.replace(tzinfo=None) - timedelta(seconds=repeated)
        first_pass, second_pass = tee(self._existing(CronSim(self._minutes, reading)))
        return merge(
            (int(each.timestamp()) for each in first_pass),
            (int(each.replace(fold=1).timestamp()) for each in second_pass),
        )

    def _existing(self, readings: Iterator[datetime]) -> Iterator[datetime]:
        """Yield the clock readings that the zone does not skip, with the zone."""
        skipped_years: set[int] = set()
        for reading in readings:
            zoned = reading.replace(tzinfo=self.zone)
            if zoned.astimezone(UTC).astimezone(self.zone) == zoned:
                skipped_years.clear()
                yield zoned
            else:
                skipped_years.add(reading.year)
                if len(skipped_years) > _MAX_SKIPPED_YEARS:
                    return

    def latest(self, after_ms: int, until_ms: int, count: int) -> list[int]:
        """Return the schedule's last `count` occurrences after `after_ms`, up to and including `until_ms`.

        It bisects that period with forward searches, so its running time hardly depends on the length.
        """

        def following(start_ms: int) -> list[int]:
            return list(islice(takewhile(until_ms.__ge__, self.after(start_ms)), count + 1))

        found = following(after_ms)
        too_late_ms = until_ms
        while len(found) > count:
            middle_ms = (found[0] + too_late_ms) // 2
            later = following(middle_ms)
            if len(later) < count:
                too_late_ms = middle_ms
            else:
                found = later
        return found


@lru_cache(maxsize=4_096)
def next_occurrence(expression: str, zone: str, after_ms: int) -> int | None:
    """Return a cron schedule's first occurrence after `after_ms`, or None. Raises InvalidInput."""
    return next(Schedule(expression, zone).after(after_ms), None)


def time_text(time_ms: int) -> str:
    """Format milliseconds since 1970 as an RFC 3339 timestamp in UTC, which needs no time zone data."""
    return f"{datetime.fromtimestamp(time_ms // 1000, UTC):%Y-%m-%dT%H:%M:%SZ}"
