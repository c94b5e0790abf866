"""Reads CSV as spreadsheets save it: any usual encoding and delimiter, title rows and blank rows."""

from __future__ import annotations

import argparse
import codecs
import csv
import io
import math
import re
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import datetime
from itertools import islice
from pathlib import Path
from typing import NamedTuple

from raftos.bundled import cells
from raftos.bundled.report import BadInput, note

MAX_FILE_BYTES = 256 << 20
SAMPLE_ROWS = 200
MAX_CATEGORIES = 100
MIN_TRAINING_ROWS = 50

Row = tuple[int, list[str]]
"""A line number and its cells."""


class Dataset(NamedTuple):
    """Text is replaced by its position in `categories`; a target with categories is a class."""

    target: str
    features: list[str]
    x: list[tuple[float, ...]]
    y: list[float]
    categories: dict[str, list[str]]


def table_parser(description: str | None) -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(description=description)
    parser.add_argument("file", type=Path, help="a CSV file with a header row")
    parser.add_argument("--decimal", choices=[".", ","], help="the decimal mark, if it is ambiguous")
    return parser


class Table:
    """All methods raise BadInput with the file, line and column."""

    def __init__(self, file: Path, decimal: str | None = None) -> None:
        self._file, self._decimal = file, decimal
        with self._located():
            text = _read_text(file)
            self._delimiter = max(",\t;|", key=lambda each: _consistency(text, each))
            header, rows = _split_header(list(_rows(text, self._delimiter)))
            self.lines = [line for line, _ in rows]
            self._columns: dict[str, dict[int, str]] = {}
            for at, name in enumerate(header):
                column = {line: row[at] if at < len(row) else "" for line, row in rows}
                if name in self._columns:
                    raise BadInput(f"two columns are named {name!r}")
                if name or any(column.values()):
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

        def passes(column: dict[int, str]) -> bool:
            sample = list(
                islice((each for each in column.values() if each.lower() not in cells.MISSING), SAMPLE_ROWS)
            )
            return 2 * sum(map(test, sample)) > len(sample)

        return [name for name, column in self._columns.items() if passes(column)]

    def numbers(self, name: str, *, required: bool = False) -> list[float]:
        """Missing values are NaN, or an error if they are `required`."""
        column = self._columns[name]
        is_plain = self._delimiter == "," and not any("," in each for each in column.values())
        marks = self._decimal or ("." if is_plain else ".,")
        with self._located(name):
            values = cells.parse_column(column, cells.parse_number, marks, "number", "--decimal")
        return self._complete(name, values) if required else values

    def _complete(self, name: str, values: list[float]) -> list[float]:
        with self._located(name):
            for line, value in zip(self.lines, values, strict=True):
                if math.isnan(value):
                    raise BadInput(f"line {line}: the value is missing")
        return values

    def dates(self, name: str, order: str | None = None) -> list[datetime]:
        orders = [order] if order else cells.DATE_ORDERS
        with self._located(name):
            return cells.parse_column(self._columns[name], cells.parse_date, orders, "date", "--dates")

    def dataset(self, target: str | None, *, classify: bool = False) -> Dataset:
        """Features and target (by default the last column). Text or two values make the target a class."""
        target, numeric = self.find(target or self.names[-1]), self.mostly(cells.is_number)
        columns, categories = {}, {}
        for name, column in self._columns.items():
            labels = sorted(set(column.values()) - {""})
            if name in numeric:
                columns[name] = self.numbers(name, required=name == target)
                if name != target or not (classify or len(labels) == 2):
                    continue
            if 2 <= len(labels) <= MAX_CATEGORIES:
                codes = {label: float(code) for code, label in enumerate(labels)}
                columns[name], categories[name] = (
                    [codes.get(each, math.nan) for each in column.values()],
                    labels,
                )
            elif name == target:
                raise BadInput(f"the target {name!r} needs numbers, or 2 to {MAX_CATEGORIES} classes")
            else:
                note(f"ignoring the column {name!r}: text with {len(labels)} different values")
        y = self._complete(target, columns.pop(target))
        if not columns or len(y) < MIN_TRAINING_ROWS:
            raise BadInput(f"{self._file} needs {MIN_TRAINING_ROWS} rows, and a column besides the target")
        return Dataset(target, list(columns), list(zip(*columns.values(), strict=True)), y, categories)


def _read_text(file: Path) -> str:
    if file.stat().st_size > MAX_FILE_BYTES:
        raise BadInput(f"the file is larger than {MAX_FILE_BYTES >> 20} MiB")
    content = file.read_bytes()
    is_wide = content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
    for encoding in ["utf-16"] if is_wide else ["utf-8-sig", "cp1252"]:
        with suppress(UnicodeDecodeError):
            if "\0" not in (text := content.decode(encoding)):
                return re.sub(r'\A"?sep=."?', "", text).rstrip("\x1a")
    raise BadInput("this is not a text file; save it as CSV in UTF-8")


def _rows(text: str, delimiter: str) -> Iterator[Row]:
    reader = csv.reader(
        io.StringIO(text, newline=None), delimiter=delimiter, skipinitialspace=True, strict=True
    )
    try:
        for row in reader:
            if any(stripped := [cell.strip() for cell in row]):
                yield reader.line_num, stripped
    except csv.Error as error:
        raise BadInput(f"line {reader.line_num}: {error}; check the quotes") from error


def _consistency(text: str, delimiter: str) -> tuple[bool, bool, int]:
    """Ranks a delimiter: whether it gives several columns, a header, and how many rows of equal width."""
    rows: list[Row] = []
    with suppress(BadInput):
        rows.extend(islice(_rows(text[: 1 << 20], delimiter), SAMPLE_ROWS))
    width, count = (Counter(len(row) for _, row in rows).most_common(1) or [(0, 0)])[0]
    is_decimal_comma = delimiter == "," and all(cells.is_number(",".join(row)) for _, row in rows[1:])
    has_header = _find_header(rows) is not None
    return width > 1 and (has_header or not is_decimal_comma), has_header, count


def _find_header(rows: Sequence[Row]) -> int | None:
    """The first row of names that is as wide as the data."""
    filled = sorted(sum(map(bool, row)) for _, row in rows[:SAMPLE_ROWS])
    for at, (_, row) in enumerate(rows[:SAMPLE_ROWS]):
        width = sum(map(bool, row[1:])) + 1  # pandas leaves its first column unnamed.
        if width >= filled[len(filled) // 2] and not any(cells.is_number(c) or cells.is_date(c) for c in row):
            return at
    return None


def _split_header(rows: list[Row]) -> tuple[list[str], list[Row]]:
    at = _find_header(rows)
    if at is None or at + 1 == len(rows):
        raise BadInput(
            "expected a row of column names that are not numbers or dates, and rows of data below it"
        )
    (first_line, header), data = rows[at], rows[at + 1 :]
    if at:
        note(f"ignoring the lines above the header in line {first_line}")
    if len(data) > 1 and re.fullmatch(r"(?i)(grand )?(totals?|sum):?", data[-1][1][0]):
        note(f"ignoring the totals in line {data.pop()[0]}")
    for line, row in data:
        if any(row[len(header) :]):
            raise BadInput(f"line {line}: {len(row)} cells, but the header has {len(header)}")
    return header, data
