"""The options that define a trigger, and their translation into arguments of `client.triggers`."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import click

from raftos_cli.common.base import Text
from raftos_cli.job.options import job_options
from raftos_cli.task.options import task_arguments, task_options

zone_option = click.option(
    "--zone", type=Text(), default="UTC", metavar="ZONE", help="Time zone of the schedule.  [default: UTC]"
)
_OPTIONS = (
    click.option("--cron", type=Text(), metavar="EXPR", help="Fire on this schedule, like '30 2 * * *'."),
    zone_option,
    click.option(
        "--catch-up", type=click.Choice(["none", "last", "all"]), help="Missed times to run.  [default: last]"
    ),
    click.option("--event", type=Text(), metavar="TOPIC", help="Fire on events, like kv or files.written."),
    click.option("--prefix", type=Text(), metavar="TEXT", help="Only events for this key or path prefix."),
    click.option("--alarm", type=Text(), metavar="NAME", help="Fire when this alarm is raised."),
    click.option("--watch", is_flag=True, help="Keep --output-to up to date with the files of --each-file."),
    click.option(
        "--overlap",
        type=click.Choice(["skip", "queue", "allow"]),
        help="While a run is unfinished.  [default: skip with --cron, else queue]",
    ),
    click.option(
        "--script", type=click.Path(), metavar="FILE", help="Run this local script; CMD is its arguments."
    ),
    click.option("--flow", type=click.Path(), metavar="FILE", help="Run this flow instead of CMD."),
    job_options,
    task_options("trigger"),
)


def trigger_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add the options that `trigger_arguments` reads."""
    for option in reversed(_OPTIONS):
        command = option(command)
    return command


def trigger_arguments(options: dict[str, Any]) -> dict[str, Any]:
    """Return the keyword arguments for the options. Raises InvalidInput."""
    from raftos.client.triggers import TriggerOptions

    known = TriggerOptions.__annotations__.keys() - {"cpu", "memory", "gpu"}  # These go to `needs`.
    known -= {"team"}  # `task_arguments` adds it only if it was given.
    given = {name: value for name, value in options.items() if name in known}
    return given | task_arguments("trigger", options)
