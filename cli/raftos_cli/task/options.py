"""The options that describe a task, and their translation into arguments of `client.tasks.submit`."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any

import click

from raftos.errors import InvalidInput
from raftos_cli.common.base import DeferredOptions, Parsed, Text, parsers
from raftos_cli.common.env_file import ENV_FILE, read_env_files
from raftos_cli.common.names import nodes, room_names
from raftos_cli.fs.paths import remote_paths
from raftos_cli.task.items import read_items

if TYPE_CHECKING:
    from raftos.client.options.table import Kind, Option

Callback = Callable[..., Any]

_COMPLETIONS = {"NODE": nodes, "ROOM": room_names, "FOLDER": remote_paths}
TEMPLATE_OPTIONS = ("quote", "placeholders", "replace")

_ITEM_OPTIONS = (
    click.Option(
        ["--each"],
        type=click.File("rb"),
        metavar="FILE",
        help="Run one task per line of FILE (- is stdin); the line replaces {} in CMD.",
    ),
    click.Option(["-0", "--null"], is_flag=True, help="Items end with NUL, as from find -print0."),
    click.Option(
        ["--quote"],
        type=click.Choice(["auto", "always", "never"]),
        help="Quote items in a script of sh -c.  [default: auto; always with --null]",
    ),
    click.Option(
        ["--placeholders"],
        is_flag=True,
        help="Also expand {.} {/} {//} {/.} {#}; append the item if CMD has no placeholder.",
    ),
    click.Option(
        ["-I", "--replace"],
        type=Text(),
        default="{}",
        metavar="TEXT",
        help="Use TEXT for the item, and keep {} literal.",
    ),
)


def _parse_entry(parse: Callable[[str], Any], text: str) -> tuple[str, Any]:
    """Parse `NAME=VALUE`, and convert the value with `parse`."""
    name, value = parsers().parse_pair(text)
    return name, parse(value)


def _flag(option: Option) -> click.Parameter:
    """Build the click option for a row of the table of task options."""
    if option.parse is bool:
        return click.Option([f"--{option.name}/--no-{option.name}"], default=None, help=option.help)
    value_type: click.ParamType[Any]
    if not callable(option.parse):
        value_type = click.Choice(option.parse)
    elif option.shape == "pairs":
        value_type = Parsed(partial(_parse_entry, option.parse))
    else:
        value_type = Text() if option.parse is str else Parsed(option.parse)
    return click.Option(
        [f"--{option.name}"],
        type=value_type,
        multiple=option.shape != "one",
        metavar=option.metavar,
        help=option.help,
        shell_complete=_COMPLETIONS.get(option.metavar or ""),
    )


def task_options(kind: Kind, *, without: str = "", **helps: str) -> Callable[[Callback], Callback]:
    """Return a decorator that adds the flags that `task_arguments` reads.

    `without` names an option to leave out. `helps` replace their help, by name.
    """

    def build() -> list[click.Parameter]:
        from raftos.client.options.table import options_of

        flags = [
            _flag(each._replace(help=helps.get(each.name.replace("-", "_"), each.help)))
            for each in options_of(kind)
            if each.name != without
        ]
        flags.insert([each.name for each in flags].index("env") + 1, ENV_FILE)
        if kind == "task":
            flags[1:1] = _ITEM_OPTIONS  # In the help, they follow --count.
        return flags

    return click.option("--task-options", cls=DeferredOptions, build=build)


def team_option(text: str) -> Callable[[Callback], Callback]:
    """Return a decorator that adds --team to a command without the other options of a task."""
    return click.option("--team", type=Text(), metavar="TEAM", help=text)


def retry_options(command: Callback) -> Callback:
    """Add the flags that a retry can change to a command."""

    def build() -> list[click.Parameter]:
        from raftos.client.options.table import OPTIONS

        chosen = (each for each in OPTIONS if each.name in {"cpu", "memory", "time-limit"})
        return [_flag(each._replace(help=each.help.partition("  [default")[0])) for each in chosen]

    return click.option("--task-options", cls=DeferredOptions, build=build)(command)


def task_arguments(kind: Kind, options: dict[str, Any]) -> dict[str, Any]:
    """Return the SDK's keyword arguments for the task options that were given."""
    from raftos.client.options.table import options_of, to_arguments

    options = {**options, "env": (*read_env_files(options["env_file"]).items(), *options["env"])}
    values = {each: options.get(each.name.replace("-", "_")) for each in options_of(kind)}
    return to_arguments({option: value for option, value in values.items() if value not in (None, ())})


def submit_arguments(options: dict[str, Any]) -> dict[str, Any]:
    """The arguments of `client.tasks.submit` for the options of the command line. Raises InvalidInput."""
    return {
        **task_arguments("task", options),
        "items": _items(options),
        "quote": options["quote"] or ("always" if options["null"] else "auto"),
        "placeholders": options["placeholders"],
        "replace": options["replace"],
    }


def _items(options: dict[str, Any]) -> list[str] | None:
    """Read the items of --each; None without it. Raises InvalidInput for conflicting options."""
    from raftos.state.domains.tasks.spec import MAX_ARRAY

    if (options["count"] or 0) > MAX_ARRAY:
        raise InvalidInput(f"--count is at most {MAX_ARRAY:,}; submit several arrays")
    if options["each"] is None:
        if options.get("each_file") is not None and not options["null"]:
            return None
        if (
            options["null"]
            or options["placeholders"]
            or (options["quote"], options["replace"]) != (None, "{}")
        ):
            raise InvalidInput("--null, --quote, --placeholders and --replace need --each")
        return None
    if options["count"] is not None:
        raise InvalidInput("--count and --each are mutually exclusive: --each runs one task per line")
    return read_items(options["each"], null=options["null"])
