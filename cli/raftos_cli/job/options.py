"""Options for every command that sends a script and inputs, or combines several results."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import click

from raftos_cli.common.base import DeferredOptions, Parsed, WholeNumber
from raftos_cli.fs.paths import remote_paths

if TYPE_CHECKING:
    from raftos.client.fanout import FanOut
    from raftos.client.options.table import Kind, Option

Callback = Callable[..., Any]

output_dir_option = click.option(
    "--output-dir",
    type=click.Path(),
    metavar="DIR",
    help="Fetch the files written to $RAFTOS_OUTPUT into DIR.",
)


def _flag(option: Option) -> click.Parameter:
    """Build the click option for a row of the table of job options, named as the SDK's argument."""
    names = [*(["-m"] if option.name == "module" else []), f"--{option.name}", option.argument]
    if option.parse is bool:
        return click.Option(names, is_flag=True, help=option.help)
    value_type: click.ParamType[Any] = click.STRING
    if option.metavar in {"DIR", "PATH"}:
        value_type = click.Path()
    elif callable(option.parse) and option.parse is not str:
        value_type = Parsed(option.parse)
    is_list = option.shape == "list"
    return click.Option(
        names,
        type=value_type,
        multiple=is_list,
        metavar=option.metavar,
        help=option.help,
        shell_complete=remote_paths if option.name == "each-file" else None,
    )


def _deferred(name: str | None, kind: Kind = "task") -> Callable[[Callback], Callback]:
    """Return a decorator that adds the job option with this name, or all of them."""

    def build() -> list[click.Parameter]:
        from raftos.client.options.table import JOB_OPTIONS

        return [_flag(each) for each in JOB_OPTIONS if name in {None, each.name} and kind in each.kinds]

    return click.option("--job-options", cls=DeferredOptions, build=build)


job_options = _deferred(None)
service_job_options = _deferred(None, "service")
keep_logs_option = _deferred("keep-logs")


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
