"""Reads CSV as spreadsheets save it: any usual encoding and delimiter, title rows and blank rows."""

from __future__ import annotations

import argparse
import math
import re
from array import array
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import datetime
from itertools import compress, islice, zip_longest
from pathlib import Path
from typing import NamedTuple

from raftos.bundled import cells
from raftos.bundled.report import NOTES, BadInput, note
from raftos.bundled.rows import MAX_FILE_BYTES, SAMPLE_ROWS, batches, read_rows

MAX_CELLS = MAX_FILE_BYTES
"""Only rows that are shorter than the header can exceed this."""
MAX_CATEGORIES = 100
MIN_TRAINING_ROWS = 50

# Text among numbers counts as missing if it has this few different words, or is this rare.
MAX_MARKERS = 2
MAX_TEXT_SHARE = 0.05

_SLICE_BYTES = 1 << 16
_IDENTIFIER = re.compile(
    r"(?i:column \d+|unnamed.*|index|row.?(names?|number)?|no\.?|#|(.*[ _.-])?id)|.*[a-z]I[dD]"
)


class Dataset(NamedTuple):
    """Text is replaced by its position in `categories`; a target with categories is a class."""

    target: str
    features: list[str]
    columns: list[array[float]]
    """The values of each feature."""
    y: array[float]
    categories: dict[str, list[str]]


class _Column:
    """Cells as UTF-8, each followed by NUL. A string per cell would take ten times the file's size."""

    def __init__(self, texts: Iterable[str] = ()) -> None:
        self.content = bytearray()
        rest = iter(texts)
        while batch := list(islice(rest, _SLICE_BYTES)):
            self.extend(batch)

    def extend(self, texts: Iterable[str]) -> None:
        self.content += "\0".join([*texts, ""]).encode()

    def __iter__(self) -> Iterator[str]:
        start = 0
        while start < len(self.content):
            end = self.content.index(0, min(start + _SLICE_BYTES, len(self.content) - 1))
            yield from self.content[start:end].decode().split("\0")
            start = end + 1

    def labels(self) -> list[str]:
        """The distinct non-empty values in order; only MAX_CATEGORIES + 1 of them if there are more."""
        found: set[str] = set()
        for text in filter(None, self):
            found.add(text)
            if len(found) > MAX_CATEGORIES:
                break
        return sorted(found)


def table_parser(description: str | None) -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(description=description)
    parser.add_argument("file", type=Path, help="a CSV file with a header row")
    parser.add_argument("--decimal", choices=[".", ","], help="the decimal mark, if it is ambiguous")
    parser.add_argument("--ignore", nargs="+", default=[], metavar="COLUMN", help="columns to leave out")
    return parser


class Table:
    """All methods raise BadInput with the file, line and column."""

    def __init__(self, file: Path, decimal: str | None = None, ignore: Sequence[str] = ()) -> None:
        self._file = file
        self._decimal = decimal
        self.lines = array("I")
        self.skipped = 0
        self._columns: dict[str, _Column] = {}
        with self._located():
            self._delimiter, header, rows = read_rows(file)
            columns = [_Column() for _ in header]
            for batch in batches(rows, len(header)):
                for line, row in batch:
                    if any(row[len(header) :]):
                        raise BadInput(f"line {line}: {len(row)} cells, but the header has {len(header)}")
                    self.lines.append(line)
                if len(self.lines) * len(header) > MAX_CELLS:
                    raise BadInput(f"the table has more than {MAX_CELLS:,} cells, counting empty ones")
                transposed = zip_longest(header, *(row for _, row in batch), fillvalue="")
                for column, texts in zip(columns, transposed, strict=False):
                    column.extend(texts[1:])
            for at, (name, column) in enumerate(zip(header, columns, strict=True)):
                if name in self._columns:
                    raise BadInput(f"two columns are named {name!r}")
                if name or any(column):
                    self._columns[name or f"column {at + 1}"] = column
        self.names = list(self._columns)
        for name in set(map(self.find, ignore)):
            del self._columns[name]
            self.names.remove(name)
        if not self.names:
            raise BadInput("--ignore leaves no column")

    def summary(self) -> dict[str, object]:
        """The part of a result that says what was left out or changed."""
        return {"skipped_rows": self.skipped, "notes": NOTES}

    @contextmanager
    def _located(self, column: str = "") -> Iterator[None]:
        try:
            yield
        except BadInput as error:
            raise BadInput(f"{self._file}{f', column {column!r}' if column else ''}: {error}") from None

    def find(self, name: str) -> str:
        """The column with this name, ignoring case if none has it exactly."""
        found = [each for each in self.names if each.casefold() == name.casefold()]
        if not found:
            raise BadInput(f"{self._file} has no column {name!r}; it has {', '.join(self.names)}")
        return name if name in found else found[0]

    def mostly(self, test: Callable[[str], bool]) -> list[str]:
        """The columns in which most values pass a test, such as `cells.is_number`."""

        def passes(column: _Column) -> bool:
            sample = list(islice((each for each in column if each.lower() not in cells.MISSING), SAMPLE_ROWS))
            return 2 * sum(map(test, sample)) > len(sample)

        return [name for name, column in self._columns.items() if passes(column)]

    def numbers(self, name: str, *, required: bool = False) -> list[float]:
        """Missing values are NaN, or an error if they are `required`."""
        return self.packed_numbers(name, required=required).tolist()

    def packed_numbers(self, name: str, *, required: bool = False) -> array[float]:
        """Like `numbers`, in a quarter of the memory."""
        column = self._columns[name]
        values = array("d")
        is_plain = self._delimiter == "," and b"," not in column.content
        marks = self._decimal or ("." if is_plain else ".,")
        with self._located(name):
            cells.parse_column(self.lines, column, values, cells.parse_number, marks, "number", "--decimal")
        return self._complete(name, values) if required else values

    def _complete(self, name: str, values: array[float]) -> array[float]:
        with self._located(name):
            for line, value in zip(self.lines, values, strict=True):
                if math.isnan(value):
                    raise BadInput(f"line {line}: the value is missing")
        return values

    def dates(self, name: str, order: str | None = None) -> list[datetime]:
        orders = [order] if order else cells.DATE_ORDERS
        column = self._columns[name]
        values = list[datetime]()
        with self._located(name):
            cells.parse_column(self.lines, column, values, cells.parse_date, orders, "date", "--dates")
            if order != cells.MONTH_AND_YEAR and cells.may_lack_years(column):
                raise BadInput(
                    f"line {self.lines[0]}: the date {next(iter(column))!r} is ambiguous; add the year to "
                    f"each day, or --dates {cells.MONTH_AND_YEAR} if these are months and years"
                )
        return values

    def skip_rows(self, keep: Iterable[object], what: str) -> None:
        """Remove the rows whose item in `keep` is false, with a note that says `what` they have."""
        mask = bytes(map(bool, keep))
        if not (count := mask.count(0)):
            return
        if count == len(mask):
            raise BadInput(f"{self._file}: every row has {what}")
        first = self.lines[mask.index(0)]
        note(f"skipping {count:,} of {len(mask):,} rows with {what}, the first in line {first}")
        self.lines = array("I", compress(self.lines, mask))
        self.skipped = self.skipped + count
        self._columns = {name: _Column(compress(column, mask)) for name, column in self._columns.items()}

    def texts(self, name: str) -> Iterator[str]:
        return iter(self._columns[name])

    def join(self, names: Sequence[str], separator: str) -> str:
        """Add a column made of several, and return its name. A cell is empty if any of its parts is."""
        rows = zip(*map(self.texts, names), strict=True)
        self._columns[separator.join(names)] = _Column(
            separator.join(row) if all(row) else "" for row in rows
        )
        return separator.join(names)

    def measurements(self, name: str) -> array[float] | None:
        """Like `packed_numbers`, but occasional text such as `?` is missing. None if there is more text."""
        with suppress(BadInput):
            return self.packed_numbers(name)
        column = self._columns[name]
        is_text = bytes(each.lower() not in cells.MISSING and not cells.is_number(each) for each in column)
        if words := _Column(compress(column, is_text)).labels():
            if len(words) > MAX_MARKERS and sum(is_text) > MAX_TEXT_SHARE * len(is_text):
                return None
            note(f"reading {sum(is_text):,} cells of {name!r} as empty, such as {words[0][:40]!r}")
            self._columns[name] = _Column(
                "" if text else each for each, text in zip(column, is_text, strict=True)
            )
        return self.packed_numbers(name)

    def without_identifiers(self, names: Sequence[str]) -> list[str]:
        """Leave out columns that are named like an index or id, and have mostly distinct whole numbers."""

        def is_identifier(name: str) -> bool:
            sample = (
                list(islice(self._columns[name], 50 * SAMPLE_ROWS)) if _IDENTIFIER.fullmatch(name) else []
            )
            return 2 * len(set(filter(str.isdecimal, sample))) > len(sample)

        if not (kept := [name for name in names if not is_identifier(name)]):
            return list(names)
        for name in sorted({*names} - {*kept}):
            note(f"ignoring the column {name!r}: an index or identifier")
        return kept

    def dataset(self, target: str | None, *, classify: bool = False, min_class_rows: int = 1) -> Dataset:
        """Features and target (by default the last usable column). Text or two values make it a class.

        Rows without a target are skipped, and so are classes with fewer than `min_class_rows`.
        """
        numeric = self.mostly(cells.is_number)
        target = self.find(target) if target else self._default_target(numeric)
        y = self.measurements(target) if target in numeric else None
        self.skip_rows(self.texts(target) if y is None else map(math.isfinite, y), f"no {target!r}")
        labels = self._columns[target].labels()
        if has_classes := y is None or classify or len(labels) == 2:
            counts = Counter(self.texts(target) if len(labels) <= MAX_CATEGORIES else ())
            if sum(count >= min_class_rows for count in counts.values()) < 2:
                raise BadInput(
                    f"the target {target!r} needs numbers, or 2 to {MAX_CATEGORIES} classes of at least "
                    f"{min_class_rows} row(s); choose another with --target"
                )
            for label in sorted(counts.keys() & {"NA", "N/A", "NaN"}):
                note(f"{label!r} in {target!r} counts as a class; empty those cells to skip their rows")
            is_common = (counts[each] >= min_class_rows for each in self.texts(target))
            self.skip_rows(is_common, f"a class that has fewer than {min_class_rows} rows")
        columns = {}
        categories = {}
        for name in (*self.without_identifiers([each for each in self.names if each != target]), target):
            is_numeric = not has_classes if name == target else name in numeric
            if is_numeric and (values := self.measurements(name)) is not None:
                columns[name] = values
                continue
            labels = self._columns[name].labels()
            if 2 <= len(labels) <= MAX_CATEGORIES:
                codes = {label: float(code) for code, label in enumerate(labels)}
                columns[name] = array("d", (codes.get(each, math.nan) for each in self.texts(name)))
                categories[name] = labels
            else:
                count = len(labels) if len(labels) < 2 else f"more than {MAX_CATEGORIES}"
                note(f"ignoring the column {name!r}: text with {count} different values")
        y = columns.pop(target)
        if not columns or len(y) < MIN_TRAINING_ROWS:
            raise BadInput(f"{self._file} needs {MIN_TRAINING_ROWS} rows, and a column besides the target")
        return Dataset(target, list(columns), list(columns.values()), y, categories)

    def _default_target(self, numeric: Sequence[str]) -> str:
        for name in reversed(self.names):
            if name in numeric or 2 <= len(self._columns[name].labels()) <= MAX_CATEGORIES:
                if name != self.names[-1]:
                    note(f"predicting {name!r}, the last column of numbers or classes; see --target")
                return name
        return self.names[-1]
