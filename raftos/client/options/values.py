"""Parsers for the values of options, as written on the command line or in a TOML file.

A parser takes text and raises ValueError with a message that shows a valid example.
"""

from __future__ import annotations

import math
import re
import time
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, date, datetime

MAX_CORES = 1_000_000
MIN_BARE_MEMORY_BYTES = 1 << 20
STOP_SIGNALS = ("TERM", "INT", "QUIT", "HUP", "USR1", "USR2", "WINCH")

UNITS_S = {"ms": 0.001, "s": 1.0, "m": 60.0, "h": 3_600.0, "d": 86_400.0}
_SPELLINGS_S = {
    **UNITS_S,
    **dict.fromkeys(("sec", "secs", "second", "seconds"), UNITS_S["s"]),
    **dict.fromkeys(("min", "mins", "minute", "minutes"), UNITS_S["m"]),
    **dict.fromkeys(("hr", "hrs", "hour", "hours"), UNITS_S["h"]),
    **dict.fromkeys(("day", "days"), UNITS_S["d"]),
    **dict.fromkeys(("w", "week", "weeks"), 7 * UNITS_S["d"]),
}
_PART = re.compile(r"([0-9]+(?:\.[0-9]+)?) ?([a-z]+) ?")
_DURATION = re.compile(f"(?:{_PART.pattern})+")
_CAPITAL_M = re.compile("[0-9] ?M(?![A-Za-z])")
_HOURS_OR_SECONDS = re.compile("[0-9] ?[HhSs]")
_CLOCK = re.compile("(?:([0-9]+)-)?([0-9]+):([0-5][0-9]):([0-5][0-9])")
"""[DAYS-]HH:MM:SS. `01:30` is rejected, since it could mean hours or minutes."""
_MAX_DURATION_S = 1e15
"""The longest accepted duration. Converted to milliseconds, it still fits a 64-bit integer."""
_MIN_UNIX_TIME_S = 1e9
"""September 2001. As a duration, this would be 31 years."""

_UNITS_BYTES = {
    "": 1, "B": 1, "KB": 10**3, "MB": 10**6, "GB": 10**9, "TB": 10**12,
    "KiB": 2**10, "MiB": 2**20, "GiB": 2**30, "TiB": 2**40,
}  # fmt: skip
_FACTORS = {unit.lower(): factor for unit, factor in _UNITS_BYTES.items()}
_FACTORS |= {unit[:end]: factor for unit, factor in _FACTORS.items() if "i" in unit for end in (1, 2)}
"""Docker writes 512M, and Kubernetes 512Mi."""
_SIZE = re.compile(r"([0-9]{1,16}(?:\.[0-9]{1,6})?) ?([A-Za-z]*)")


def _may_be_months(text: str) -> bool:
    """Whether a duration has an `M` that could mean months.

    `6M` is six months to systemd and in ISO 8601. Beside hours or seconds, `M` is minutes.
    """
    return bool(_CAPITAL_M.search(text)) and not _HOURS_OR_SECONDS.search(text)


def seconds_of(text: str) -> float:
    """Return the seconds in a duration, or NaN if the text is not one."""
    if _may_be_months(text):
        return math.nan
    text = text.strip().lower()
    if _DURATION.fullmatch(text):
        return sum(float(number) * _SPELLINGS_S.get(unit, math.nan) for number, unit in _PART.findall(text))
    if clock := _CLOCK.fullmatch(text):
        return sum(
            float(number) * UNITS_S[unit] for number, unit in zip(clock.groups("0"), "dhms", strict=True)
        )
    try:
        return float(text)
    except ValueError:
        return math.nan


def parse_duration(text: str, *, allow_zero: bool = False) -> float:
    """Parse seconds, written as a number (`5`, `0.5`), with units (`1h30m`, `1w`), or as `01:30:00`."""
    if _may_be_months(text):
        raise ValueError(f"{text!r} could mean months or minutes; write it like 180d or 6m")
    seconds = seconds_of(text)
    if not (0 < seconds < _MAX_DURATION_S or (allow_zero and seconds == 0)):
        allowed = "a duration" if allow_zero else "a duration above zero"
        raise ValueError(f"{text!r} is not {allowed}; write it like 30s, 5m or 24h; a bare number is seconds")
    return seconds


def is_bare_number(text: str) -> bool:
    """Whether the text is a number without a unit."""
    with suppress(ValueError):
        return math.isfinite(float(text))
    return False


def parse_time(text: str, *, bare_seconds: bool = False) -> datetime:
    """Parse an ISO 8601 date or time, a Unix time in seconds or milliseconds, or a duration before now.

    The result is naive if the text is a date or time without an offset. With `bare_seconds`, a number that is
    neither a date like 20261121 nor a Unix time up to tomorrow is a duration.
    """
    word = text.strip()
    now_s = time.time()
    seconds = seconds_of(word)
    is_bare = is_bare_number(word)
    for unix_s in (seconds, seconds / 1000) if is_bare else ():
        if _MIN_UNIX_TIME_S <= unix_s <= now_s + UNITS_S["d"]:
            return datetime.fromtimestamp(unix_s, UTC)
    is_age = (bare_seconds if is_bare else ":" not in word) and 0 < seconds < math.inf
    if not is_age or re.fullmatch("(19|20)[0-9]{6}", word):
        with suppress(ValueError):
            return datetime.fromisoformat(word.upper())
    if is_age:
        return datetime.fromtimestamp(max(0, now_s - seconds), UTC)
    raise ValueError(
        f"{text!r} is not a time; write it like 2026-11-21, 2026-11-21T14:03, or 1h for an hour ago"
    )


def parse_time_ms(text: str, *, bare_seconds: bool = False) -> int:
    """Like `parse_time`, in milliseconds since 1970. A time without an offset is local."""
    moment = parse_time(text, bare_seconds=bare_seconds)
    try:
        return max(0, int(moment.astimezone(UTC).timestamp() * 1000))
    except (ValueError, OverflowError, OSError):
        raise ValueError(f"{text!r} is out of range; write a time like 2026-11-21T14:03") from None


def parse_day(text: str) -> date:
    """Parse a date, or the UTC day of any other time that `parse_time` accepts."""
    with suppress(ValueError):
        return date.fromisoformat(text.strip())
    return datetime.fromtimestamp(parse_time_ms(text) // 1000, UTC).date()


def parse_size(text: str) -> int:
    """Parse a size in bytes, written like 512MiB or 100GB. As in Docker and Slurm, 4G is 4GiB."""
    found = _SIZE.fullmatch(text.strip())
    if found is None or (factor := _FACTORS.get(found[2].lower())) is None:
        raise ValueError(f"{text!r} is not a valid size; write it like 512MiB or 100GB")
    return round(float(found[1]) * factor)


def parse_memory(text: str) -> int:
    """Parse a size that needs a unit when it is too small to be meant as bytes."""
    size_bytes = parse_size(text)
    if is_bare_number(text) and 0 < float(text) < MIN_BARE_MEMORY_BYTES:
        raise ValueError(f"{text} would be {size_bytes} bytes; add a unit, like {text}MiB or {text}GiB")
    return size_bytes


def parse_cores(text: str) -> int:
    """Parse CPU cores, written as `0.5` or `500m`, into thousandths of a core."""
    with suppress(ValueError):
        cores = float(text[:-1]) / 1000 if text.endswith("m") else float(text)
        if 0 < cores <= MAX_CORES:
            return round(cores * 1000)
    raise ValueError(
        f"{text!r} is not a number of cores above 0 and up to {MAX_CORES:,}, like 2, 0.5 or 500m"
    )


def parse_signal(text: str) -> str:
    """Parse the name of a stop signal, written as `INT`, `int` or `SIGINT`."""
    if (name := text.strip().upper().removeprefix("SIG")) not in STOP_SIGNALS:
        raise ValueError(f"{text!r} is not a stop signal; use one of {', '.join(STOP_SIGNALS)}")
    return name


def parse_pair(text: str) -> tuple[str, str]:
    """Split `NAME=VALUE`."""
    name, sign, value = text.partition("=")
    if not (name and sign):
        raise ValueError(f"{text!r} is not NAME=VALUE")
    return name, value


def whole_number(minimum: int, maximum: int | None = None) -> Callable[[str], int]:
    """Return a parser of whole numbers from `minimum` to `maximum`."""

    def parse(text: str) -> int:
        number = int(text) if text.isascii() and text.isdigit() and len(text) < 20 else -1
        if number < minimum or (maximum is not None and number > maximum):
            allowed = f"of at least {minimum}" if maximum is None else f"from {minimum} to {maximum}"
            raise ValueError(f"{text!r} is not a whole number {allowed}")
        return number

    return parse
