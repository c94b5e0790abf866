"""Reads the rows of a CSV file as a stream, and finds its encoding, delimiter, header and totals."""

from __future__ import annotations

import codecs
import csv
import io
import re
from collections import Counter, deque
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from itertools import chain, islice, zip_longest
from pathlib import Path

from raftos.bundled import cells
from raftos.bundled.report import BadInput, note

MAX_FILE_BYTES = 256 << 20
MAX_LINE_CHARACTERS = 4 << 20
SAMPLE_ROWS = 200
BATCH_CELLS = 50_000
MARGIN_ROWS = 20
"""How many title rows may hide a header of numbers, and how many footnotes a totals row."""

Row = tuple[int, list[str]]
"""A line number and its cells."""

_BLOCK_CHARACTERS = 1 << 20
_NOT_TEXT = "this is not a text file; save it as CSV in UTF-8"
_TOTAL = re.compile(r"(?i)(grand )?(totals?|sum):?")
_COMMENT = re.compile(r"# \S+ \S")
"""Several words. NumPy writes its header as `# name,year`."""
_SURELY_UTF8 = re.compile("[\xa0-\xff\u2010-\u203a\ufeff]")
"""Read as Windows-1252, the bytes of these characters are sequences that real text does not have."""


def read_rows(file: Path) -> tuple[str, list[str], Iterator[Row]]:
    """Return the delimiter, the header and the rows of data. Raises BadInput, also during iteration."""
    if file.stat().st_size > MAX_FILE_BYTES:
        raise BadInput(f"the file is larger than {MAX_FILE_BYTES >> 20} MiB")
    lines = _lines(file, _encoding_of(file))
    start = io.StringIO()
    for line in lines:
        start.write(line)
        if start.tell() > _BLOCK_CHARACTERS:
            break
    text = re.sub(r'\A"?sep=."?', "", start.getvalue())
    delimiter = max(",\t;|", key=lambda each: _consistency(text, each))
    rows = _rows(chain(io.StringIO(text), lines), delimiter)
    sample = next(batches(rows), [])
    at = _find_header(sample)
    if at is None or not (data := sample[at + 1 :] or list(islice(rows, 1))):
        raise BadInput("expected a row of column names, and rows of data below it")
    line_number, header = sample[at]
    if at:
        note(f"ignoring the lines above the header in line {line_number}")
    if _values(header):
        note(f"using line {line_number} as the header, although it has numbers or dates")
    return delimiter, header, _without_totals(chain(data, rows))


def batches(rows: Iterator[Row], width: int = 0) -> Iterator[list[Row]]:
    """Group rows into lists of about BATCH_CELLS cells, counting at least `width` for each row."""
    batch = []
    count = 0
    for row in rows:
        batch.append(row)
        count += max(width, len(row[1]))
        if count > BATCH_CELLS and len(batch) > 2:
            yield batch
            batch = []
            count = 0
    if batch:
        yield batch


def _encoding_of(file: Path) -> str:
    with file.open("rb") as stream:
        mark = stream.read(4)
    if mark.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE, codecs.BOM_UTF32_BE)):
        return "utf-32" if mark in {codecs.BOM_UTF32_LE, codecs.BOM_UTF32_BE} else "utf-16"
    valid = invalid = 0
    line = 1
    has_utf8 = False
    with file.open(encoding="utf-8", errors="surrogateescape") as text:
        while block := text.read(_BLOCK_CHARACTERS):
            if "\0" in block:
                raise BadInput(_NOT_TEXT)
            decoded = block.encode(errors="ignore").decode()
            if not invalid:
                first = re.search("[\udc80-\udcff]", block) if len(decoded) < len(block) else None
                line += block.count("\n", 0, first.start() if first else None)
            invalid += len(block) - len(decoded)
            valid += len(decoded) - len(decoded.encode("ascii", "ignore"))
            has_utf8 = has_utf8 or (valid > 0 and _SURELY_UTF8.search(decoded) is not None)
    if not invalid:
        return "utf-8-sig"
    if has_utf8 or valid >= invalid:
        raise BadInput(f"line {line} is not UTF-8, but other text is; correct it and save the file as UTF-8")
    note(f"line {line} is not UTF-8, so assuming Windows-1252; if names look wrong, save the file as UTF-8")
    return "cp1252"


def _lines(file: Path, encoding: str) -> Iterator[str]:
    try:
        with file.open(encoding=encoding) as text:
            for number, line in enumerate(iter(partial(text.readline, MAX_LINE_CHARACTERS + 1), ""), 1):
                if "\0" in line:
                    raise BadInput(_NOT_TEXT)
                if len(line) > MAX_LINE_CHARACTERS:
                    raise BadInput(f"line {number} has more than {MAX_LINE_CHARACTERS:,} characters")
                yield line.rstrip("\x1a")
    except UnicodeError:
        raise BadInput(_NOT_TEXT) from None


def _rows(lines: Iterable[str], delimiter: str) -> Iterator[Row]:
    reader = csv.reader(lines, delimiter=delimiter, skipinitialspace=True, strict=True)
    try:
        for row in reader:
            stripped = [cell.strip() for cell in row]
            if any(stripped):
                yield reader.line_num, stripped
    except csv.Error as error:
        raise BadInput(f"line {reader.line_num}: {error}; check the quotes") from error


def _consistency(text: str, delimiter: str) -> tuple[bool, bool, int]:
    """Ranks a delimiter: whether it gives several columns, a header, and how many rows of equal width."""
    rows: list[Row] = []
    with suppress(BadInput):
        rows.extend(islice(_rows(io.StringIO(text), delimiter), SAMPLE_ROWS))
    width, count = (Counter(len(row) for _, row in rows).most_common(1) or [(0, 0)])[0]
    is_decimal_comma = delimiter == "," and all(cells.is_number(",".join(row)) for _, row in rows[1:])
    has_header = _find_header(rows) is not None
    return width > 1 and (has_header or not is_decimal_comma), has_header, count


def _is_value(cell: str) -> bool:
    return cells.is_number(cell) or cells.is_date(cell)


def _values(row: Sequence[str]) -> list[str]:
    return list(filter(_is_value, row))


def _has_gaps(row: Sequence[str]) -> bool:
    """Whether a row marks a value as missing, as with `n/a`."""
    return any(cell and cell.lower() in cells.MISSING for cell in row)


def _has_value_column(rows: Sequence[list[str]]) -> bool:
    """Whether some column has mostly numbers or dates."""
    columns = zip_longest(*rows, fillvalue="")
    known = ([cell for cell in column if cell.lower() not in cells.MISSING] for column in columns)
    return any(2 * len(_values(column)) > len(column) for column in known)


def _find_header(rows: Sequence[Row]) -> int | None:
    """The first row of names that is as wide as the data, unless it is a comment above another."""
    sample = [row for _, row in rows[:SAMPLE_ROWS]]
    filled = sorted(sum(map(bool, row)) for row in sample)
    # pandas leaves its first column unnamed.
    wide = [at for at, row in enumerate(sample) if sum(map(bool, row[1:])) + 1 >= filled[len(filled) // 2]]

    def is_text(at: int) -> bool:
        return not any(map(_is_value, sample[at]))

    def is_numbered(at: int) -> bool:
        return _is_numbered_header(sample[at], sample[at + 1 :])

    first = next((at for at in wide if not sample[at][0].startswith("#")), None)
    named = next(filter(is_text, wide), None)
    if first is not None and is_text(first) and not _has_gaps(sample[first]):
        # Without a column of values, the row below a header such as `#id,name` looks like a header too.
        return first if first == named or _has_value_column(sample[first + 1 :]) else named
    if first is not None and is_numbered(first):
        is_data = (
            named is not None and named > first and (_has_gaps(sample[named]) or named > first + MARGIN_ROWS)
        )
        if named is None or is_data or (named < first and _COMMENT.match(sample[named][0])):
            return first
    return named


def _is_numbered_header(row: list[str], below: Sequence[list[str]]) -> bool:
    """Whether a row names columns by position or period, as `,0,1,target` and `country,2022,2023` do."""

    def is_series(row: list[str]) -> bool:
        values = _values(row)
        if values == [str(number) for number in range(len(values))]:
            return len(values) > (1 if row[0] else 0)
        if all(re.fullmatch("(19|20)[0-9]{2}", each) for each in values):
            return len(set(values)) == len(values)
        return len(set(values)) == len(values) > 1 and not any(map(cells.is_number, values))

    names = {(at, cell) for at, cell in enumerate(row) if not _is_value(cell)}
    return (
        bool(names and below)
        and is_series(row)
        and not is_series(below[0])
        and not any(cell and (at, cell) in names for other in below for at, cell in enumerate(other))
    )


def _without_totals(rows: Iterator[Row]) -> Iterator[Row]:
    """Drop a last row of totals, and the footnotes below it. The first row is always data."""
    yield from islice(rows, 1)
    tail: deque[Row] = deque()
    for row in rows:
        tail.append(row)
        if len(tail) > MARGIN_ROWS:
            yield tail.popleft()
    for at, (line, texts) in reversed(list(enumerate(tail))):
        has_values = any(map(_is_value, texts))
        has_footnotes = at + 1 < len(tail)
        if _TOTAL.fullmatch(next(filter(None, texts))) and (has_values or not has_footnotes):
            note(f"ignoring the totals in line {line}{', and the lines below' if has_footnotes else ''}")
            tail = deque(islice(tail, at))
            break
        if has_values or _has_gaps(texts[1:]):
            break
    yield from tail
