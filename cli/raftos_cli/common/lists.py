"""Lists of any length. A pipe or JSON gets all of a list, as it arrives, unless a limit is given."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain, islice
from typing import TYPE_CHECKING, Any, Generic, TypeVar

import click

from raftos_cli.common.base import WholeNumber
from raftos_cli.common.output import Column, json_line, table_lines

if TYPE_CHECKING:
    from raftos_cli.common.output import Output

BATCH = 1_000
"""The items that are printed together: as many as a member sends in one page."""

Item = TypeVar("Item")
Callback = Callable[..., Any]


def limit_option(
    noun: str, *, on_terminal: int, maximum: int | None = None
) -> Callable[[Callback], Callback]:
    """Return a decorator that adds `--limit`, whose default `limit_for` applies."""
    return click.option(
        "--limit",
        type=WholeNumber(1, maximum),
        metavar="N",
        help=f"Maximum number of {noun}.  [default: all; {on_terminal} in a table on a terminal]",
    )


def limit_for(output: Output, given: int | None, *, on_terminal: int) -> int | None:
    """Return the limit of a list: the given one, or a default only for a table on a terminal."""
    if given is None and output.form == "table" and sys.stdout.isatty():
        return on_terminal
    return given


class Limited(Generic[Item]):
    """Iterates once over the first `limit` items, or all. Afterwards `is_cut` says whether more exist."""

    def __init__(self, items: Iterable[Item], limit: int | None) -> None:
        self._items = items
        self._limit = limit
        self.is_cut = False

    def __iter__(self) -> Iterator[Item]:
        for count, item in enumerate(self._items):
            if count == self._limit:
                self.is_cut = True
                return
            yield item


def batches(items: Iterable[Item]) -> Iterator[list[Item]]:
    remaining = iter(items)
    while batch := list(islice(remaining, BATCH)):
        yield batch


def print_values(output: Output, values: Iterable[Any], *, is_bare: bool = False) -> None:
    """Print a list in any format but the table. JSON is `{"items": [...]}`, or with `is_bare` the list."""
    if output.form != "json":
        for batch in batches(values):
            output.data(batch, lambda: None)
        return
    if sys.stdout.isatty():  # It is indented as a whole.
        output.data(list(values) if is_bare else {"items": list(values)}, lambda: None)
        return
    pages = batches(values)
    first = next(pages, [])  # Before any output, so that a rejected request prints nothing.
    click.echo(("[" if is_bare else '{"items":[') + json_line(first)[1:-1], nl=False)
    for batch in pages:
        click.echo("," + json_line(batch)[1:-1], nl=False)
    click.echo("]" if is_bare else "]}")


def print_rows(columns: Sequence[Column], rows: Iterable[Sequence[Any]]) -> None:
    """Print a table. In a pipe, each batch of rows is printed as it arrives, with its own column widths."""
    pages = iter([list(rows)]) if sys.stdout.isatty() else batches(rows)
    for number, batch in enumerate(chain([next(pages, [])], pages)):
        lines = table_lines(columns, batch)
        click.echo("\n".join(lines[1:] if number else lines), color=True)
