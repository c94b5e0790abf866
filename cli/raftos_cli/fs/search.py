"""`raftos fs find` and `fs diff`: selecting stored files, and comparing them."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from operator import attrgetter
from typing import TYPE_CHECKING, Any

import click

from raftos.errors import RaftosError
from raftos_cli.common.base import Command, Invocation, Moment, WholeNumber, pass_invocation, stale_option
from raftos_cli.common.output import echo
from raftos_cli.common.sizes import Size
from raftos_cli.fs.listing import print_items
from raftos_cli.fs.paths import remote, remote_paths, report_age, roots_of

if TYPE_CHECKING:
    from raftos.client.files import Match

DIFFERENT = 1
TROUBLE = 2
"""The exit codes of diff(1), on which scripts rely."""


@click.command(
    "find",
    cls=Command,
    examples="""
        raftos fs find /docs --name '*.md'
        raftos fs find /photos --larger 10MB --newer 2d
        raftos fs find / --type folder
    """,
)
@click.argument("path", default="/", shell_complete=remote_paths)
@click.option("--name", multiple=True, metavar="PATTERN", help="Only this name, like '*.csv'. Repeatable.")
@click.option("--type", "kind", type=click.Choice(["file", "folder"]), help="Only files, or only folders.")
@click.option("--larger", "larger_bytes", type=Size(), metavar="SIZE", help="Only larger files.")
@click.option("--smaller", "smaller_bytes", type=Size(), metavar="SIZE", help="Only smaller files.")
@click.option("--newer", type=Moment(), metavar="TIME", help="Only files modified after this date or age.")
@click.option("--older", type=Moment(), metavar="TIME", help="Only files modified before this date or age.")
@stale_option
@pass_invocation
def find(run: Invocation, /, path: str, stale: bool, **criteria: Any) -> None:
    """Search a folder by name, type, size and modification time."""

    def print_paths(matches: Sequence[Match]) -> None:
        if matches:
            echo("\n".join(each.path for each in matches))

    with run.client() as client:
        roots = roots_of(client, path, stale=stale)
        matches = (each for root in roots for each in client.files.find(root, stale=stale, **criteria))
        print_items(run, matches, print_paths, name=attrgetter("path"))
        report_age(run, client, roots if stale else [])


@click.command(
    "diff",
    cls=Command,
    examples="""
        raftos fs diff /docs/README.md
        raftos fs diff /docs/README.md --version 2
        raftos fs diff /docs/README.md README.md
    """,
)
@click.argument("path", shell_complete=remote_paths)
@click.argument("local", required=False, type=click.Path(readable=False))
@click.option("--version", type=WholeNumber(1), metavar="N", help="Compare this version of PATH.")
@pass_invocation
def diff(run: Invocation, path: str, local: str | None, version: int | None) -> int:
    """Compare a file with its previous version, or with a local file.

    Like diff, it exits 0 if they are equal, 1 if they differ, and 2 after any error.
    """
    try:
        with run.client() as client:
            changes = client.files.diff(remote(path), local, version=version)
    except RaftosError as error:
        run.report(error)
        return TROUBLE
    except OSError as error:
        run.report(RaftosError(f"{error.strerror or error}: {error.filename or local or path}"))
        return TROUBLE
    text = changes.decode(errors="replace")
    if run.output.as_json:
        run.output.data({"path": remote(path), "is_equal": not changes, "diff": text}, lambda: None)
    elif changes and sys.stdout.isatty():
        echo(text.removesuffix("\n"))
    else:
        click.echo(changes, nl=False)
    return DIFFERENT if changes else 0
