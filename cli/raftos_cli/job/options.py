"""Options for every command that sends a script and inputs, or combines several results."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import click

from raftos_cli.common.base import WholeNumber

if TYPE_CHECKING:
    from raftos.client.fanout import FanOut

Callback = Callable[..., Any]
JOB_OPTIONS = ("project", "package", "extras", "groups", "module", "inputs", "exclude", "keep_logs")

keep_logs_option = click.option(
    "--keep-logs",
    is_flag=True,
    help="Copy the output to the file store, so that it outlives the node.",
)
output_dir_option = click.option(
    "--output-dir",
    type=click.Path(),
    metavar="DIR",
    help="Fetch the files written to $RAFTOS_OUTPUT into DIR.",
)


def job_options(command: Callback) -> Callback:
    """Add the options in JOB_OPTIONS, as `client.jobs.stage` takes them."""
    inputs = click.option(
        "--input",
        "inputs",
        type=click.Path(),
        multiple=True,
        metavar="PATH",
        help="Send this file or directory; repeatable.",
    )
    project = click.option(
        "--project",
        type=click.Path(),
        metavar="DIR",
        help="Send this directory as git sees it, and run in its Python environment.",
    )
    module = click.option(
        "-m", "--module", metavar="NAME", help="Run this Python module instead of a script."
    )
    exclude = click.option(
        "--exclude",
        multiple=True,
        metavar="PATTERN",
        help="Leave out matching files, as in rsync; repeatable.",
    )
    package = click.option("--package", metavar="NAME", help="Install this member of the uv workspace.")
    extras, groups = (
        click.option(
            f"--{name}", f"{name}s", multiple=True, metavar="NAME", help=f"Install this {text}; repeatable."
        )
        for name, text in (("extra", "extra of the project"), ("group", "dependency group too"))
    )
    return project(package(extras(groups(module(inputs(exclude(keep_logs_option(command))))))))


def _parse_need(ctx: click.Context, param: click.Parameter, value: str | None) -> str | int | None:
    """Parse --need: `all`, `most` or a positive number."""
    return value if value in {None, "all", "most"} else WholeNumber(1).convert(value, param, ctx)


def fan_out_options(command: Callback) -> Callback:
    """Add --need, --agree and --merge to a command; `fan_out_of` reads them."""
    need = click.option(
        "--need", callback=_parse_need, metavar="all|most|N", help="Answer once this many have succeeded."
    )
    agree = click.option("--agree", is_flag=True, help="Answer with the result that a majority returns.")
    merge = click.option(
        "--merge", type=click.Choice(["list", "object", "sum"]), help="Combine the results into one value."
    )
    return need(agree(merge(command)))


def fan_out_of(options: dict[str, Any]) -> FanOut | None:
    """Return the rule that --need, --agree and --merge describe; None if none of them was given."""
    from raftos.client.fanout import FanOut

    rule = FanOut(options["need"], options["agree"], options["merge"])
    return None if rule == FanOut() else rule
