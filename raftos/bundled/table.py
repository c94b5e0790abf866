"""Reads CSV as spreadsheets save it: any usual encoding and delimiter, title rows and blank rows."""

from __future__ import annotations

import argparse
import math
from array import array
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from datetime import datetime
from itertools import islice, zip_longest
from pathlib import Path
from typing import NamedTuple

from raftos.bundled import cells
from raftos.bundled.report import BadInput, note
from raftos.bundled.rows import MAX_FILE_BYTES, SAMPLE_ROWS, batches, read_rows

MAX_CELLS = MAX_FILE_BYTES
"""Only rows that are shorter than the header can exceed this."""
MAX_CATEGORIES = 100
MIN_TRAINING_ROWS = 50
_SLICE_BYTES = 1 << 16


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

    def __init__(self) -> None:
        self.content = bytearray()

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
    return parser


class Table:
    """All methods raise BadInput with the file, line and column."""

    def __init__(self, file: Path, decimal: str | None = None) -> None:
        self._file, self._decimal = file, decimal
        self.lines = array("I")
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
        column, values = self._columns[name], array("d")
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
        column, values = self._columns[name], list[datetime]()
        with self._located(name):
            cells.parse_column(self.lines, column, values, cells.parse_date, orders, "date", "--dates")
            if order != cells.MONTH_AND_YEAR and cells.may_lack_years(column):
                raise BadInput(
                    f"line {self.lines[0]}: the date {next(iter(column))!r} is ambiguous; add the year to "
                    f"each day, or --dates {cells.MONTH_AND_YEAR} if these are months and years"
                )
        return values

    def dataset(self, target: str | None, *, classify: bool = False) -> Dataset:
        """Features and target (by default the last column). Text or two values make the target a class."""
        target, numeric = self.find(target or self.names[-1]), self.mostly(cells.is_number)
        columns, categories = {}, {}
        for name, column in self._columns.items():
            labels = column.labels()
            if name in numeric:
                columns[name] = self.packed_numbers(name, required=name == target)
                if name != target or not (classify or len(labels) == 2):
                    continue
            if 2 <= len(labels) <= MAX_CATEGORIES:
                codes = {label: float(code) for code, label in enumerate(labels)}
                columns[name] = array("d", (codes.get(each, math.nan) for each in column))
                categories[name] = labels
            elif name == target:
                raise BadInput(f"the target {name!r} needs numbers, or 2 to {MAX_CATEGORIES} classes")
            else:
                count = len(labels) if len(labels) < 2 else f"more than {MAX_CATEGORIES}"
                note(f"ignoring the column {name!r}: text with {count} different values")
        y = self._complete(target, columns.pop(target))
        if not columns or len(y) < MIN_TRAINING_ROWS:
            raise BadInput(f"{self._file} needs {MIN_TRAINING_ROWS} rows, and a column besides the target")
        return Dataset(target, list(columns), list(columns.values()), y, categories)
