"""Parsers for the values of options, as written on the command line or in a TOML file.

A parser takes text and raises ValueError with a message that shows a valid example.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable
from contextlib import suppress

MAX_CORES = 1_000_000
MIN_BARE_MEMORY_BYTES = 1 << 20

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
DURATION = re.compile(f"(?:{_PART.pattern})+")
_CLOCK = re.compile("(?:([0-9]+)-)?([0-9]+):([0-5][0-9]):([0-5][0-9])")
"""[DAYS-]HH:MM:SS. `01:30` is rejected, since it could mean hours or minutes."""
_MAX_DURATION_S = 1e15
"""The longest accepted duration. Converted to milliseconds, it still fits a 64-bit integer."""

_UNITS_BYTES = {
    "": 1, "B": 1, "KB": 10**3, "MB": 10**6, "GB": 10**9, "TB": 10**12,
    "KiB": 2**10, "MiB": 2**20, "GiB": 2**30, "TiB": 2**40,
}  # fmt: skip
_FACTORS = {unit.lower(): factor for unit, factor in _UNITS_BYTES.items()}
_FACTORS |= {unit.removesuffix("b"): factor for unit, factor in _FACTORS.items() if "i" in unit}
"""Kubernetes writes 512Mi."""
_SIZE = re.compile(r"([0-9]{1,16}(?:\.[0-9]{1,6})?) ?([A-Za-z]*)")


def seconds_of(text: str) -> float:
    """The seconds in a duration, or NaN if the text is not one."""
    if DURATION.fullmatch(text):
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
    """Seconds, written as a number (`5`, `0.5`), with units (`1h30m`, `5min`, `1w`), or as `01:30:00`."""
    seconds = seconds_of(text)
    if not (0 < seconds < _MAX_DURATION_S or (allow_zero and seconds == 0)):
        allowed = "a duration" if allow_zero else "a duration above zero"
        raise ValueError(f"{text!r} is not {allowed}; write it like 30s, 5m or 24h; a bare number is seconds")
    return seconds


def size_from(text: str) -> int | None:
    """The bytes in a number with a unit, or None if the text is not one."""
    found = _SIZE.fullmatch(text)
    factor = _FACTORS.get(found[2].lower()) if found else None
    return None if found is None or factor is None else round(float(found[1]) * factor)


def parse_size(text: str) -> int:
    """Bytes, written like 512MiB or 100GB. As in Docker and Slurm, 4G is 4GiB."""
    size_bytes = size_from(f"{text}i" if text.lower().endswith(tuple("kmgt")) else text)
    if size_bytes is None:
        raise ValueError(f"{text!r} is not a valid size; write it like 512MiB or 100GB")
    return size_bytes


def parse_memory(text: str) -> int:
    """A size that needs a unit when it is too small to be meant as bytes."""
    size_bytes = parse_size(text)
    if not text[-1].isalpha() and 0 < float(text) < MIN_BARE_MEMORY_BYTES:
        raise ValueError(f"{text} would be {size_bytes} bytes; add a unit, like {text}MiB or {text}GiB")
    return size_bytes


def parse_cores(text: str) -> int:
    """CPU in thousandths of a core, written as `0.5` or `500m`."""
    with suppress(ValueError):
        cores = float(text[:-1]) / 1000 if text.endswith("m") else float(text)
        if 0 < cores <= MAX_CORES:
            return round(cores * 1000)
    raise ValueError(
        f"{text!r} is not a number of cores above 0 and up to {MAX_CORES:,}, like 2, 0.5 or 500m"
    )


def parse_pair(text: str) -> tuple[str, str]:
    """`NAME=VALUE`."""
    name, sign, value = text.partition("=")
    if not (name and sign):
        raise ValueError(f"{text!r} is not NAME=VALUE")
    return name, value


def whole_number(least: int, most: int | None = None) -> Callable[[str], int]:
    """A parser of whole numbers from `least` to `most`."""

    def parse(text: str) -> int:
        number = int(text) if text.isascii() and text.isdigit() and len(text) < 20 else -1
        if number < least or (most is not None and number > most):
            allowed = f"of at least {least}" if most is None else f"from {least} to {most}"
            raise ValueError(f"{text!r} is not a whole number {allowed}")
        return number

    return parse
