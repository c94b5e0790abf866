"""Parses numbers and dates as spreadsheets write them.

One convention must fit a whole column. If several fit and disagree, the column is ambiguous: an error.
"""

from __future__ import annotations

import calendar
import math
import re
from collections.abc import Callable, Mapping, Sequence
from datetime import UTC, datetime
from typing import TypeVar

from raftos.bundled.report import BadInput

Value = TypeVar("Value")

MISSING = frozenset({"", "-", "na", "n/a", "#n/a", "nan", "null", "none"})
DATE_ORDERS = ("dmy", "mdy", "ymd")
_NUMBERS = {
    mark: re.compile(
        rf"[-+]?(\d*|[1-9]\d{{0,2}}([{group} ']\d\d\d?)*[{group} ']\d{{3}})([{mark}]\d*)?([eE][-+]?\d+)?"
    )
    for mark, group in ((".", ","), (",", "."))
}
_PLAIN = str.maketrans("\u2212\u00a0\u202f\u2009\u2019", "-   '", "$€£¥")
_MONTHS = {
    name.lower(): number
    for names in (calendar.month_name, calendar.month_abbr)
    for number, name in enumerate(names)
    if name
}
_TIME = re.compile(r"[ t](\d\d?):(\d\d)(?::(\d\d))? ?([ap]m)?$")


def parse_number(text: str, decimal: str) -> float:
    """NaN for a missing value. Raises ValueError."""
    if text.lower() in MISSING:
        return math.nan
    text = re.sub(r"^\((.*)\)$", r"-\1", text.translate(_PLAIN).strip())
    digits = text.removesuffix("%").strip()
    if not _NUMBERS[decimal].fullmatch(digits):
        raise ValueError(text)
    value = float(re.sub(rf"[^-+\deE{decimal}]", "", digits).replace(",", "."))
    if math.isinf(value):
        raise ValueError(text)
    return value / 100 if text.endswith("%") else value


def parse_date(text: str, order: str) -> datetime:
    """A time without a zone; one with an offset is converted to UTC. Raises ValueError."""
    try:
        moment = datetime.fromisoformat(text)
    except ValueError:
        text = text.lower().replace("\u202f", " ")
        moment = datetime(*_calendar_day(_TIME.sub("", text), order), tzinfo=UTC)
        if time := _TIME.search(text):
            hour = int(time[1]) % 12 + 12 * (time[4] == "pm") if time[4] else int(time[1])
            moment = moment.replace(hour=hour, minute=int(time[2]), second=int(time[3] or 0))
    return (moment.astimezone(UTC) if moment.tzinfo else moment).replace(tzinfo=None)


def _calendar_day(text: str, order: str) -> tuple[int, int, int]:
    if quarter := re.fullmatch(r"(\d{4})[- ]?q([1-4])", text):
        return int(quarter[1]), 3 * int(quarter[2]) - 2, 1
    parts = re.split(r"[-/., ]+", text.strip(", "))
    if len(parts[0]) == 4 and parts[0].isdecimal():
        order = "ymd"[: len(parts)]
    elif len(parts) == 2:
        order = "my"
    elif len(parts) == 3 and _MONTHS.keys() & parts:
        order = "mdy" if parts[0] in _MONTHS else "dmy"
    fields = {"m": "1", "d": "1", **dict(zip(order, parts, strict=True))}
    if len(fields["y"]) not in {2, 4} or max(map(len, parts)) > 9:
        raise ValueError(text)
    year = int(fields["y"])
    century = 0 if year > 99 else 2000 if year < 69 else 1900  # As in POSIX.
    return century + year, _MONTHS.get(fields["m"]) or int(fields["m"]), int(fields["d"])


def is_number(text: str) -> bool:
    return text.lower() not in MISSING and any(_fits(parse_number, text, mark) for mark in ".,")


def is_date(text: str) -> bool:
    return any(_fits(parse_date, text, order) for order in DATE_ORDERS)


def _fits(parse: Callable[[str, str], object], text: str, convention: str) -> bool:
    try:
        parse(text, convention)
    except ValueError:
        return False
    return True


def parse_column(
    cells: Mapping[int, str],
    parse: Callable[[str, str], Value],
    conventions: Sequence[str],
    kind: str,
    option: str,
) -> list[Value]:
    """`cells` are by line number. Raises BadInput, which names `option` if the column is ambiguous."""
    readings: dict[str, list[Value]] = {}
    furthest = 0
    for convention in conventions:
        values = []
        for line, text in cells.items():
            try:
                values.append(parse(text, convention))
            except ValueError:
                furthest = max(furthest, line)
                break
        else:
            readings[convention] = values
    if not readings:
        raise BadInput(f"line {furthest}: {cells[furthest][:60]!r} is not a {kind} in the column's format")
    for line, *meanings in zip(cells, *readings.values(), strict=True):
        if len(set(meanings)) > 1:
            choices = " or ".join(f"{option} {each}" for each in readings)
            raise BadInput(f"line {line}: the {kind} {cells[line]!r} is ambiguous; add {choices}")
    return next(iter(readings.values()))
