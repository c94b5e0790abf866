"""The options that describe a task, and their translation into arguments of `client.tasks.submit`."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Any

import click

from raftos.errors import InvalidInput
from raftos_cli.common.base import Duration, Pair, Text, WholeNumber
from raftos_cli.common.names import nodes
from raftos_cli.common.sizes import Size
from raftos_cli.task.items import read_items

MIN_BARE_MEMORY_BYTES = 1 << 20
TEMPLATE_OPTIONS = ("quote", "placeholders", "replace")
MAX_CORES = 1_000_000
SDK_NAMES = {
    "secret": "secrets",
    "output_limit": "output_limit_bytes",
    "time_limit": "time_limit_s",
    "lost_after": "lost_after_s",
}


class Cores(click.ParamType[int]):
    """CPU in thousandths of a core, written as `0.5` or `500m`."""

    name = "cores"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int:
        text = str(value)
        with suppress(ValueError):
            cores = float(text[:-1]) / 1000 if text.endswith("m") else float(text)
            if 0 < cores <= MAX_CORES:
                return round(cores * 1000)
        return self.fail(
            f"{text!r} is not a number of cores above 0 and up to {MAX_CORES:,}, like 2, 0.5 or 500m",
            param,
            ctx,
        )


class Memory(Size):
    """A size that needs a unit when it is too small to be meant as bytes."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int:
        size_bytes = super().convert(value, param, ctx)
        if not str(value)[-1].isalpha() and 0 < float(value) < MIN_BARE_MEMORY_BYTES:
            self.fail(
                f"{value} would be {size_bytes} bytes; add a unit, like {value}MiB or {value}GiB", param, ctx
            )
        return size_bytes


def submit_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """The options that describe a task; `submit_arguments` reads them."""
    for option in reversed(_OPTIONS):
        command = option(command)
    return command


_OPTIONS = (
    click.option("--count", type=WholeNumber(1), metavar="N", help="Run it N times, as an array."),
    click.option(
        "--each",
        type=click.File("rb"),
        metavar="FILE",
        help="Run one task per line of FILE (- is stdin); the line replaces {} in CMD.",
    ),
    click.option("-0", "--null", is_flag=True, help="Items end with NUL, as from find -print0."),
    click.option(
        "--quote",
        type=click.Choice(["auto", "always", "never"]),
        help="Quote items in a script of sh -c.  [default: auto; always with --null]",
    ),
    click.option(
        "--placeholders",
        is_flag=True,
        help="Also expand {.} {/} {//} {/.} {#}; append the item if CMD has no placeholder.",
    ),
    click.option(
        "-I",
        "--replace",
        type=Text(),
        default="{}",
        metavar="TEXT",
        help="Use TEXT for the item, and keep {} literal.",
    ),
    click.option("--parallel", type=WholeNumber(1), metavar="N", help="Run at most N tasks concurrently."),
    click.option(
        "--after",
        type=Text(),
        multiple=True,
        metavar="ID",
        help="Start only after task ID succeeds; repeatable.",
    ),
    click.option(
        "--priority",
        type=WholeNumber(0, 100),
        default=50,
        metavar="0-100",
        help="Higher priorities run first.  [default: 50]",
    ),
    click.option(
        "--cpu", type=Cores(), metavar="N", help="CPU cores to reserve, like 0.5 or 500m.  [default: 1]"
    ),
    click.option("--memory", type=Memory(), metavar="SIZE", help="Memory to reserve, like 512MiB."),
    click.option("--gpu", type=WholeNumber(1), metavar="N", help="GPUs to reserve."),
    click.option(
        "--resource", type=Pair(), multiple=True, metavar="NAME=N", help="Custom resource to reserve."
    ),
    click.option("--label", type=Pair(), multiple=True, metavar="K=V", help="Only on nodes with this label."),
    click.option("--node", type=Text(), metavar="NODE", shell_complete=nodes, help="Only on this node."),
    click.option(
        "--key", type=Text(), metavar="K", help="Idempotency key: resubmitting with it returns the same task."
    ),
    click.option(
        "--port",
        type=Text(),
        multiple=True,
        metavar="NAME",
        help="Allocate a port, passed as RAFTOS_TASK_PORT_NAME.",
    ),
    click.option(
        "--together",
        type=WholeNumber(1),
        metavar="N",
        help="Start tasks in placement groups of N: all together or none.",
    ),
    click.option(
        "--env",
        type=Pair(),
        multiple=True,
        metavar="K=V",
        help="Set an environment variable; its value is never shown.",
    ),
    click.option(
        "--secret",
        type=Text(),
        multiple=True,
        metavar="NAME[=VARIABLE]",
        help="Set a variable to a secret; db/password sets DB_PASSWORD by default.",
    ),
    click.option(
        "--access",
        type=click.Choice(["viewer", "user"]),
        help="Give the task a token with at most this role, in RAFTOS_TOKEN.",
    ),
    click.option("--image", type=Text(), metavar="IMAGE", help="Run in a podman container; admins only."),
    click.option("--cwd", metavar="DIR", help="Working directory.  [default: a private directory]"),
    click.option(
        "--output-limit",
        type=Size(),
        metavar="SIZE",
        help="Output to keep, up to 8GiB.  [default: 16MiB; 1GiB with --wait]",
    ),
    click.option(
        "--time-limit", type=Duration(), metavar="DURATION", help="Stop the task after this duration."
    ),
    click.option(
        "--retries", type=WholeNumber(0), default=0, metavar="N", help="Retry up to N times after a failure."
    ),
    click.option(
        "--losses",
        type=WholeNumber(0),
        default=3,
        metavar="N",
        help="Retry up to N times after losing the node.  [default: 3]",
    ),
    click.option(
        "--lost-after",
        type=Duration(),
        metavar="DURATION",
        help="How long the task may run while its node is disconnected.",
    ),
)


def task_options(*names: str) -> Callable[[Callable[..., Any]], Callable[..., Any]]:
    """A decorator that adds some of the options of `submit_options`, by parameter name."""

    def add(command: Callable[..., Any]) -> Callable[..., Any]:
        for option in reversed(_OPTIONS):
            if option(click.Command(None)).params[0].name in names:
                command = option(command)
        return command

    return add


def demands(options: dict[str, Any]) -> tuple[dict[str, int], dict[str, str]]:
    """The resources and the node labels that the options ask for. Raises InvalidInput."""
    needs = {name: _whole(name, text) for name, text in options["resource"]}
    if options["cpu"] is not None:
        needs["cpu"] = options["cpu"]
    if options["memory"] is not None:
        needs["memory"] = options["memory"]
    if options["gpu"] is not None:
        needs["gpu"] = options["gpu"]
    where = dict(options["label"])
    if options["node"] is not None:
        where["node"] = options["node"]
    return needs, where


def submit_arguments(options: dict[str, Any]) -> dict[str, Any]:
    """The arguments of `client.tasks.submit` for the options of the command line. Raises InvalidInput."""
    needs, where = demands(options)
    return {
        "count": options["count"],
        "items": _items(options),
        "quote": options["quote"] or ("always" if options["null"] else "auto"),
        "placeholders": options["placeholders"],
        "replace": options["replace"],
        "key": options["key"],
        "after": options["after"],
        "priority": options["priority"],
        "parallel": options["parallel"],
        "together": options["together"],
        "env": dict(options["env"]),
        "secrets": options["secret"],
        "access": options["access"],
        "image": options["image"],
        "cwd": options["cwd"],
        "needs": needs,
        "where": where,
        "ports": options["port"],
        "time_limit_s": options["time_limit"],
        "output_limit_bytes": options["output_limit"],
        "retries": options["retries"],
        "losses": options["losses"],
        "lost_after_s": options["lost_after"],
    }


def _whole(name: str, text: str) -> int:
    if not (text.isascii() and text.isdigit() and len(text) < 20):
        raise InvalidInput(f"--resource {name}={text}: write a whole number, like {name}=1")
    return int(text)


def _items(options: dict[str, Any]) -> list[str] | None:
    from raftos.state.domains.tasks.spec import MAX_ARRAY

    if (options["count"] or 0) > MAX_ARRAY:
        raise InvalidInput(f"--count is at most {MAX_ARRAY:,}; submit several arrays")
    if options["each"] is None:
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
