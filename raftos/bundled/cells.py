"""Parses numbers and dates as spreadsheets write them.

One convention must fit a whole column. If several fit and disagree, the column is ambiguous: an error.
"""

from __future__ import annotations

import calendar
import math
import re
from collections.abc import Callable, Iterable, MutableSequence, Sequence
from datetime import UTC, datetime
from itertools import pairwise
from typing import TypeVar

from raftos.bundled.report import BadInput

Value = TypeVar("Value")

MISSING = frozenset({"", "-", "na", "n/a", "#n/a", "nan", "null", "none"})
DATE_ORDERS = ("dmy", "mdy", "ymd")
MONTH_AND_YEAR = "my"
_SIMPLE_NUMBER = re.compile(r"-?[0-9]{1,20}(?:\.[0-9]+)?")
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
    if decimal == "." and _SIMPLE_NUMBER.fullmatch(text):
        return float(text)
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
            hour = int(time[1]) % 12 if time[4] else int(time[1])
            if time[4] == "pm":
                hour += 12
            moment = moment.replace(hour=hour, minute=int(time[2]), second=int(time[3] or 0))
    try:
        return (moment.astimezone(UTC) if moment.tzinfo else moment).replace(tzinfo=None)
    except OverflowError:
        raise ValueError(text) from None


def _calendar_day(text: str, order: str) -> tuple[int, int, int]:
    if quarter := re.fullmatch(r"(\d{4})[- ]?q([1-4])", text):
        return int(quarter[1]), 3 * int(quarter[2]) - 2, 1
    parts = re.split(r"[-/., ]+", text.strip(", "))
    if len(parts[0]) == 4 and parts[0].isdecimal():
        order = "ymd"[: len(parts)]
    elif len(parts) == 2:
        order = MONTH_AND_YEAR
    elif len(parts) == 3 and _MONTHS.keys() & parts:
        order = "mdy" if parts[0] in _MONTHS else "dmy"
    fields = {"m": "1", "d": "1", **dict(zip(order, parts, strict=True))}
    if len(fields["y"]) not in {2, 4} or max(map(len, parts)) > 9:
        raise ValueError(text)
    year = int(fields["y"])
    century = 0 if year > 99 else 2000 if year < 69 else 1900  # As in POSIX.
    return century + year, _MONTHS.get(fields["m"]) or int(fields["m"]), int(fields["d"])


def may_lack_years(dates: Iterable[str]) -> bool:
    """Whether dates like `Mar 10` or `03/10`, which parse as a month and a year, may be days without a year.

    In a series of months, such as `Jan-24`, `Feb-24`, the first part changes. In one of days it mostly stays,
    unless the day comes first, as in `10/03`, `11/03`.
    """
    pairs: dict[tuple[str, int], None] = {}
    for text in dates:
        found = re.fullmatch(r"([a-z]+|\d\d?)[-/., ]+(\d\d)", _TIME.sub("", text.lower()).strip(", "))
        if not (found and 1 <= int(found[2]) <= 31):
            return False
        pairs[found[1], int(found[2])] = None
    repeats = sum(one[0] == other[0] for one, other in pairwise(pairs))
    is_day_first = len({last for _, last in pairs}) == 1 and all(a.isdecimal() and b <= 12 for a, b in pairs)
    return 2 * repeats >= len(pairs) - 1 or is_day_first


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
    lines: Sequence[int],
    cells: Iterable[str],
    values: MutableSequence[Value],
    parse: Callable[[str, str], Value],
    conventions: Sequence[str],
    kind: str,
    option: str,
) -> None:
    """Fill `values`, reading `cells` once per convention. Raises BadInput, naming `option` if ambiguous."""
    fitting: list[str] = []
    failures = []
    differences = []
    for convention in conventions:
        difference = None
        for at, text in enumerate(cells):
            try:
                value = parse(text, convention)
            except ValueError:
                failures.append((lines[at], text))
                break
            if not fitting:
                values.append(value)
            elif difference is None and value != values[at] and text.lower() not in MISSING:
                difference = lines[at], text
        else:
            fitting.append(convention)
            differences += [difference] if difference else []
        if not fitting:
            del values[:]
    if not fitting:
        line, text = max(failures)
        raise BadInput(f"line {line}: {text[:60]!r} is not a {kind} in the column's format")
    if differences:
        line, text = min(differences)
        choices = " or ".join(f"{option} {each}" for each in fitting)
        raise BadInput(f"line {line}: the {kind} {text!r} is ambiguous; add {choices}")
