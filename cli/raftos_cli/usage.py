"""`raftos usage`: reserved and used resources, as a table, JSON or CSV."""

from __future__ import annotations

import csv
import sys
from collections.abc import Sequence
from datetime import date
from typing import TYPE_CHECKING, Any

import click
import msgspec

from raftos_cli.common.base import Command, Invocation, Parsed, parsers, pass_invocation
from raftos_cli.common.output import FORMATS, Column, print_table

if TYPE_CHECKING:
    from raftos.state.domains.usage import Grouping, UsageRow

TITLES = ("ATTEMPTS", "CORE-H", "CORE-H USED", "GIB-H", "GIB-H USED", "GPU-H", "COST")


class Day(Parsed):
    """A UTC day: a date, or the day of any other moment."""

    name = "date"

    def __init__(self) -> None:
        super().__init__(lambda text: parsers().parse_day(text))


class CsvCommand(Command):
    """A command whose `-o` also takes `csv`."""

    def __init__(self, *args: Any, **settings: Any) -> None:
        super().__init__(*args, **settings)
        output = next(option for option in self.common if "-o" in option.opts)
        output.type = click.Choice((*FORMATS, "csv"))
        output.help = "Output format."


def _cell(value: object) -> object:
    """Return a CSV cell, with a leading apostrophe if a spreadsheet would read it as a formula."""
    is_formula = isinstance(value, str) and value.lstrip().startswith(("=", "+", "-", "@"))
    return f"'{value}" if is_formula else value


def _print_csv(rows: Sequence[UsageRow]) -> None:
    from raftos.state.domains.usage import UsageRow

    writer = csv.writer(sys.stdout, quoting=csv.QUOTE_NONNUMERIC, lineterminator="\n")
    writer.writerow(UsageRow.__struct_fields__)
    writer.writerows(map(_cell, msgspec.structs.astuple(row)) for row in rows)


def _print_table(by: str, rows: Sequence[UsageRow]) -> None:
    cells = [
        [row.name, row.attempts, *(f"{hours:.3f}" for hours in msgspec.structs.astuple(row)[3:-1]), row.cost]
        for row in rows
    ]
    print_table([Column(by.upper()), *(Column(title, number=True) for title in TITLES)], cells)


@click.command(
    "usage",
    cls=CsvCommand,
    examples="""
        raftos usage
        raftos usage --by node --since 2027-01-01 -o csv
    """,
)
@click.option(
    "--by", type=click.Choice(["user", "node", "day"]), default="user", help="Rows.  [default: user]"
)
@click.option("--since", type=Day(), help="First UTC day, like 2027-01-01 or 7d.")
@click.option("--until", type=Day(), help="Last UTC day.")
@pass_invocation
def usage(run: Invocation, by: Grouping, since: date | None, until: date | None) -> None:
    """Show the resources that tasks reserved and used."""
    with run.client() as client:
        rows = client.usage.report(by, since=since, until=until)
    if run.format == "csv":
        _print_csv(rows)
    else:
        run.output.data({"items": rows}, lambda: _print_table(by, rows))
