"""Cron schedules. Time zone data differs between machines, so apply functions never evaluate them."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from datetime import UTC, datetime, tzinfo
from functools import lru_cache
from itertools import islice, takewhile
from zoneinfo import ZoneInfo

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


def zone_of(name: str) -> tzinfo:
    """Raises InvalidInput, also for `localtime`, which would depend on the member that leads."""
    try:
        return UTC if name.upper() == "UTC" else ZoneInfo("" if name == "localtime" else name)
    except (KeyError, ValueError, OSError, TypeError):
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
        # cronsim adjusts only five-field expressions for daylight saving, so seconds are added here.
        self._minutes, self._seconds = " ".join(fields.split()[-5:]), sorted(parsed.seconds)

    def after(self, time_ms: int) -> Iterator[int]:
        """The later occurrences, strictly ascending."""
        for minute in CronSim(self._minutes, datetime.fromtimestamp(time_ms // 1000 - 60, self.zone)):
            for second in self._seconds:
                if (found_ms := (int(minute.timestamp()) + second) * 1000) > time_ms:
                    time_ms = found_ms
                    yield found_ms

    def latest(self, after_ms: int, until_ms: int, count: int) -> list[int]:
        """The last `count` occurrences of a period. The cost does not depend on its length."""
        first = list(islice(takewhile(until_ms.__ge__, self.after(after_ms)), count + 1))
        if len(first) <= count:
            return first
        minutes = CronSim(self._minutes, datetime.fromtimestamp(until_ms // 1000, self.zone), reverse=True)
        *_, start = islice(minutes, count // len(self._seconds) + 3)
        after_ms = max(after_ms, int(start.timestamp()) * 1000 - 1)
        return list(deque(takewhile(until_ms.__ge__, self.after(after_ms)), count))


@lru_cache(maxsize=4_096)
def next_occurrence(expression: str, zone: str, after_ms: int) -> int | None:
    """Raises InvalidInput."""
    return next(Schedule(expression, zone).after(after_ms), None)


def time_text(time_ms: int) -> str:
    """RFC 3339 in UTC, which needs no time zone data."""
    return f"{datetime.fromtimestamp(time_ms // 1000, UTC):%Y-%m-%dT%H:%M:%SZ}"
