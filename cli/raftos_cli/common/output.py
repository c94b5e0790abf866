"""Data to stdout, messages to stderr, and never a mixture.

A command hands over its data twice: as the value that `-o json` prints, and as a function that makes
the table, which is called only when a table is wanted. A table fits 80 columns on a terminal and is
never cut when it goes to a pipe; colour appears only on a terminal and where NO_COLOR is not set.
"""

from __future__ import annotations

import os
import select
import sys
from collections.abc import Callable, Sequence
from typing import Any, TextIO

import click
import msgspec

from raftos_cli.common.sanitizer import one_line as one_line
from raftos_cli.common.sanitizer import sanitize, sanitize_json

# The colour of a state says how much attention it needs.
STYLES = {
    "alive": "green",
    "running": "green",
    "leader": "bold",
    "joining": "yellow",
    "paused": "yellow",
    "unreachable": "yellow",
    "down": "red",
    "dead": "red",
    "removed": "red",
}
FORMATS = ("table", "json", "jsonl", "name")
"""For people; one JSON document; one JSON line for each item of a list; the name of each."""
AS_JSON = ("json", "jsonl")
NAMES = ("name", "key", "reader", "sequence", "room", "id", "file")
"""The fields that name an item, the best first."""
GAP = 2
PIPE_COLUMNS = 10_000
"""Wide enough that nothing is cut or wrapped where another program reads."""


class Column(msgspec.Struct, frozen=True):
    """A column of a table: `number` aligns right, `wraps` keeps long text whole over several lines."""

    title: str
    number: bool = False
    wraps: bool = False


class Output:
    """Where one command writes, in one of the FORMATS."""

    def __init__(self, form: str) -> None:
        self.form = form
        self.as_json = form in AS_JSON

    def data(self, value: Any, text: Callable[[], str | None]) -> None:
        """Print `value` in another format, or what `text()` returns (None when it printed by itself)."""
        if self.form == "json":
            click.echo(to_json(value))
        elif self.form != "table":
            for item in _items(msgspec.to_builtins(value)):
                click.echo(json_line(item) if self.as_json else _name(item))
        elif (line := text()) is not None:
            echo(line)

    def record(self, value: Any, name: str, text: Callable[[], str | None]) -> None:
        """Like `data`, for a single item that may contain lists."""
        self.data({"jsonl": [value], "name": [name]}.get(self.form, value), text)

    def line(self, value: Any, text: Callable[[], str]) -> None:
        """Print one item of what has no end: one line, written at once, `text()` or another format."""
        if self.as_json:
            click.echo(json_line(value))
        else:
            echo(text() if self.form == "table" else _name(msgspec.to_builtins(value)))

    def remark(self, message: str) -> None:
        """One line about what happens meanwhile, only for people who are watching it."""
        if sys.stderr.isatty():
            self.say(message)

    def say(self, message: str) -> None:
        """One line for people, on stderr; silent in JSON, where only data and errors matter."""
        if not self.as_json:
            click.echo(sanitize(message), err=True)

    def warn(self, message: str) -> None:
        """Print a warning on stderr, in every format."""
        click.echo(
            json_line({"warning": message}) if self.as_json else f"Warning: {one_line(message)}", err=True
        )


def _items(value: Any) -> list[Any]:
    """The items of a list, whatever it stands in; what is no list is one item."""
    if isinstance(value, dict):
        return next((inner for inner in value.values() if isinstance(inner, list)), [value])
    return value if isinstance(value, list) else [value]


def _name(item: Any) -> str:
    """The word by which other commands know an item."""
    if isinstance(item, dict):
        item = next((item[field] for field in NAMES if item.get(field) is not None), "")
    return one_line(str(item))


def to_json(value: Any) -> str:
    """JSON on one line for programs, indented for people at a terminal."""
    encoded = json_line(value)
    return msgspec.json.format(encoded, indent=2) if sys.stdout.isatty() else encoded


def json_line(value: Any) -> str:
    """JSON on one line."""
    encoded = msgspec.json.encode(value).decode()
    return sanitize_json(encoded) if sys.stdout.isatty() else encoded


def echo(text: str) -> None:
    """Print text on stdout: sanitized on a terminal, while a pipe gets names as they are."""
    click.echo(sanitize(text) if sys.stdout.isatty() else text)


def check_reader() -> None:
    """Raise BrokenPipeError if whoever read stdout has gone: found out before there is more to write."""
    if sys.platform == "win32":  # It can poll only sockets; the next write fails instead.
        return
    poll = select.poll()
    try:
        poll.register(sys.stdout, 0)
    except OSError:  # No real file, as in a test of the command line.
        return
    if any(state & (select.POLLERR | select.POLLHUP) for _, state in poll.poll(0)):
        raise BrokenPipeError


def coloured(stream: TextIO) -> bool:
    """Whether what is written there may have colour: a terminal's reader may, unless NO_COLOR says no."""
    return stream.isatty() and not os.environ.get("NO_COLOR") and os.environ.get("TERM") != "dumb"


def report_error(body: msgspec.Struct, *, as_json: bool, hint: str | None = None) -> None:
    """The error on stderr; under it, for people, what to do next."""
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
    """A table on stdout: titles, then one line a row; nothing but the titles when there is no row."""
    for line in table_lines(columns, rows):
        click.echo(line, color=True)  # What is in the line was decided for this very stdout.


def table_lines(columns: Sequence[Column], rows: Sequence[Sequence[Any]]) -> list[str]:
    """The lines of a table as they fit stdout."""
    from rich.console import Console
    from rich.table import Table
    from rich.text import Text

    console = Console(
        highlight=False,
        width=None if sys.stdout.isatty() else PIPE_COLUMNS,
        color_system="auto" if coloured(sys.stdout) else None,
    )
    texts = [[one_line(cell(value)) for value in row] for row in rows]
    table = Table(box=None, pad_edge=False, padding=(0, GAP, 0, 0), header_style="dim")
    for column, width in zip(columns, _widths(columns, texts, console.width), strict=True):
        table.add_column(
            column.title,
            width=width,
            justify="right" if column.number else "left",
            overflow="fold" if column.wraps else "ellipsis",
            no_wrap=not column.wraps,
        )
    for row in texts:
        table.add_row(*(Text(text, style=STYLES.get(text, "")) for text in row))
    with console.capture() as captured:
        console.print(table, crop=False)
    return [line.rstrip() for line in captured.get().splitlines()]


def _widths(columns: Sequence[Column], rows: Sequence[Sequence[str]], room: int) -> list[int]:
    """How wide each column gets: what is missing is taken from the widest texts, never from numbers."""
    from rich.cells import cell_len

    cells = [[column.title, *(row[index] for row in rows)] for index, column in enumerate(columns)]
    widths = [max(map(cell_len, column)) for column in cells]
    texts = [index for index, column in enumerate(columns) if not column.number]
    missing = sum(widths) + GAP * (len(columns) - 1) - room
    for _ in range(missing):
        widest = max(texts, key=lambda index: widths[index])
        widths[widest] = max(widths[widest] - 1, 1)
    return widths


def cell(value: Any) -> str:
    """The text of one cell; what is not known is a dash."""
    if value is None:
        return "-"
    return f"{value:g}" if isinstance(value, float) else str(value)
