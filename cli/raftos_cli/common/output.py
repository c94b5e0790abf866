"""Command output: data goes to stdout, and messages go to stderr.

A command supplies both the value that `-o json` prints and a function that renders the table, which is called
only for table output. Tables fit the terminal's width and are never truncated in a pipe. Colour is used only
on a terminal, and only if NO_COLOR is unset.
"""

from __future__ import annotations

import os
import select
import sys
from collections.abc import Callable, Iterable, Sequence
from itertools import zip_longest
from typing import Any, TextIO

import click
import msgspec

from raftos_cli.common.sanitizer import one_line as one_line
from raftos_cli.common.sanitizer import sanitize, sanitize_json

# The arguments of `click.style` for each state in a table, by severity.
STYLES: dict[str, dict[str, Any]] = {
    "leader": {"bold": True},
    **{state: {"fg": "green"} for state in ("alive", "running")},
    **{state: {"fg": "yellow"} for state in ("joining", "paused", "unreachable")},
    **{state: {"fg": "red"} for state in ("down", "dead", "removed")},
}
FORMATS = ("table", "json", "jsonl", "name")
"""Values of `-o`: a table, one JSON document, one JSON line per item, or one name per item."""
AS_JSON = ("json", "jsonl")
NAMES = ("name", "key", "reader", "sequence", "room", "id", "file", "version", "action", "path")
"""The fields from which `-o name` takes an item's name, in order of preference."""
GAP = 2


class Column(msgspec.Struct, frozen=True):
    """A column of a table: `number` aligns right, `wraps` keeps long text whole over several lines."""

    title: str
    number: bool = False
    wraps: bool = False


class Output:
    """Prints a command's data and messages in one of the FORMATS."""

    def __init__(self, form: str) -> None:
        self.form = form
        self.as_json = form in AS_JSON

    def data(self, value: Any, text: Callable[[], str | None]) -> None:
        """Print `value`, or for table output the result of `text()`, which may print and return None."""
        if self.form == "json":
            click.echo(to_json(value))
        elif self.form != "table":
            items = _items(msgspec.to_builtins(value))
            if items:
                click.echo(_json_lines(items) if self.as_json else "\n".join(map(_name, items)))
        elif (line := text()) is not None:
            echo(line)

    def record(self, value: Any, name: str, text: Callable[[], str | None]) -> None:
        """Print one item, never split into its lists: as `name`, `text()` or `value`, by output format."""
        self.data({"jsonl": [value], "name": [name]}.get(self.form, value), text)

    def line(self, value: Any, text: Callable[[], str]) -> None:
        """Print one item of a stream as a flushed line: `text()` for table output, otherwise `value`."""
        self.lines([value], lambda: [text()])

    def lines(self, values: list[Any], texts: Callable[[], Iterable[str]]) -> None:
        """Print items of a stream with one write, each as a line."""
        if not values:
            return
        if self.as_json:
            click.echo(_json_lines(values))
        else:
            echo("\n".join(texts() if self.form == "table" else map(_name, msgspec.to_builtins(values))))

    def remark(self, message: str) -> None:
        """Print a progress message on stderr, only if stderr is a terminal."""
        if sys.stderr.isatty():
            self.say(message)

    def say(self, message: str) -> None:
        """Print an informational message on stderr, unless the output format is JSON."""
        if not self.as_json:
            click.echo(sanitize(message), err=True)

    def warn(self, message: str) -> None:
        """Print a warning on stderr, in every format."""
        click.echo(
            json_line({"warning": message}) if self.as_json else f"Warning: {one_line(message)}", err=True
        )


def _items(value: Any) -> list[Any]:
    """Return `value` if it is a list, the first list in a dict, or otherwise `[value]`."""
    if isinstance(value, dict):
        return next((inner for inner in value.values() if isinstance(inner, list)), [value])
    return value if isinstance(value, list) else [value]


def _name(item: Any) -> str:
    """Return the name by which other commands refer to an item."""
    if isinstance(item, dict):
        item = next((item[field] for field in NAMES if item.get(field) is not None), "")
    return one_line(str(item))


def to_json(value: Any) -> str:
    """Encode a value as JSON: indented on a terminal, otherwise on one line."""
    encoded = json_line(value)
    return msgspec.json.format(encoded, indent=2) if sys.stdout.isatty() else encoded


def json_line(value: Any) -> str:
    """Encode a value as one line of JSON, sanitized if stdout is a terminal."""
    encoded = msgspec.json.encode(value).decode()
    return sanitize_json(encoded) if sys.stdout.isatty() else encoded


def _json_lines(values: list[Any]) -> str:
    """Encode each value as `json_line` does, and join the lines."""
    encoded = msgspec.json.Encoder().encode_lines(values).decode().removesuffix("\n")
    return sanitize_json(encoded) if sys.stdout.isatty() else encoded


def echo(text: str) -> None:
    """Print text on stdout: sanitized on a terminal, while a pipe gets names as they are."""
    click.echo(sanitize(text) if sys.stdout.isatty() else text)


def check_reader() -> None:
    """Raise BrokenPipeError if the reader of stdout has closed it, without writing anything."""
    if is_reader_gone(sys.stdout):
        raise BrokenPipeError


def is_reader_gone(stream: TextIO) -> bool:
    """Return whether the reader of an output stream is known to have closed it."""
    # Windows can poll only sockets. A closed stream fails at the next write instead.
    if sys.platform == "win32":
        return False
    poll = select.poll()
    try:
        poll.register(stream, 0)
    except OSError:  # It has no file descriptor, as in CLI tests.
        return False
    return any(state & (select.POLLERR | select.POLLHUP) for _, state in poll.poll(0))


def coloured(stream: TextIO) -> bool:
    """Return whether to use colour on a stream: it is a capable terminal, and NO_COLOR is unset."""
    return stream.isatty() and not os.environ.get("NO_COLOR") and os.environ.get("TERM") != "dumb"


def report_error(body: msgspec.Struct, *, as_json: bool, hint: str | None = None) -> None:
    """Print an error on stderr, either as JSON or as text followed by the hint."""
    if as_json:
        click.echo(sanitize_json(json_line({"error": body})), err=True)
        return
    label = _styled("Error:", fg="red", bold=True)
    click.echo(f"{label} {sanitize(msgspec.structs.asdict(body)['message'])}", err=True)
    if hint is not None:
        click.echo(_styled(f"Hint: {hint}", dim=True), err=True)


def _styled(text: str, **style: Any) -> str:
    return click.style(text, **style) if coloured(sys.stderr) else text


def print_table(columns: Sequence[Column], rows: Sequence[Sequence[Any]]) -> None:
    """Print a table on stdout. The header is printed even if there are no rows."""
    # Keep colour codes: `table_lines` adds them only if stdout supports colour.
    click.echo("\n".join(table_lines(columns, rows)), color=True)


def table_lines(columns: Sequence[Column], rows: Sequence[Sequence[Any]]) -> list[str]:
    """Render a table as lines that fit the width of stdout. Rich's tables take 0.5 ms per row."""
    titles = [column.title for column in columns]
    by_column = [_cells(values) for values in zip(titles, *rows, strict=True)]
    if not sys.stdout.isatty():
        padded = map(_padded, columns, by_column)
        return [(" " * GAP).join(row).rstrip() for row in zip(*padded, strict=True)]
    widths = [max(map(_width_of, each)) for each in by_column]
    _shrink(columns, widths)
    has_colour = coloured(sys.stdout)
    lines = []
    for number, row in enumerate(zip(*by_column, strict=True)):
        for parts in zip_longest(*map(_fit, row, columns, widths), fillvalue=""):
            line = ""
            for part, text, column, width in zip(parts, row, columns, widths, strict=True):
                padding = " " * (width - _width_of(part))
                style = has_colour and part and (STYLES.get(text) if number else {"dim": True})
                shown = click.style(part, **style) if style else part
                line += (padding + shown if column.number else shown + padding) + " " * GAP
            lines.append(line.rstrip())
    return lines


def _cells(values: Sequence[Any]) -> list[str]:
    """Format and sanitize one column."""
    texts = [value if type(value) is str else cell(value) for value in values]
    return texts if "".join(texts).isprintable() else [one_line(text) for text in texts]


def _padded(column: Column, texts: list[str]) -> list[str]:
    """Pad the cells of a column to one width. Long lists need this: in a pipe nothing is cut or styled."""
    pad = str.rjust if column.number else str.ljust
    if "".join(texts).isascii():
        width = max(map(len, texts))
        return [pad(text, width) for text in texts]
    width = max(map(_width_of, texts))
    return [pad(text, width + len(text) - _width_of(text)) for text in texts]


def _width_of(text: str) -> int:
    if text.isascii():
        return len(text)
    from rich.cells import cell_len

    return cell_len(text)


def _shrink(columns: Sequence[Column], widths: list[int]) -> None:
    """Narrow the widest text columns until the table fits the terminal. Numbers are never cut."""
    from rich.console import Console

    texts = [index for index, column in enumerate(columns) if not column.number]
    for _ in range(sum(widths) + GAP * (len(columns) - 1) - Console().width if texts else 0):
        widest = max(texts, key=lambda index: widths[index])
        widths[widest] = max(widths[widest] - 1, 1)


def _fit(text: str, column: Column, width: int) -> list[str]:
    """Return the lines of a cell: wrapped, or cut with an ellipsis, if it is wider than its column."""
    if _width_of(text) <= width:
        return [text]
    from rich import get_console
    from rich.cells import set_cell_size
    from rich.text import Text

    if not column.wraps:
        return [set_cell_size(text, width - 1) + "\u2026"]
    return [line.plain.rstrip() for line in Text(text).wrap(get_console(), width, overflow="fold")]


def cell(value: Any) -> str:
    """Format a table cell; None becomes a dash."""
    if value is None:
        return "-"
    return f"{value:g}" if isinstance(value, float) else str(value)
