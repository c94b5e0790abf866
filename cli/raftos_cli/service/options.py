"""The options that define a service, and their translation into arguments of `client.services`."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import click

from raftos.errors import InvalidInput
from raftos_cli.common.base import Duration, Pair, Text, WholeNumber
from raftos_cli.job.options import service_job_options
from raftos_cli.task.options import task_arguments, task_options

Callback = Callable[..., Any]


def _duration(flag: str, text: str, *, or_none: bool = False) -> Callable[[Callback], Callback]:
    """Return a decorator that adds a duration option, whose parameter's name ends in `_s`."""
    name = f"{flag[2:].replace('-', '_')}_s"
    return click.option(flag, name, type=Duration(or_none=or_none), metavar="DURATION", help=text)


route_option = click.option(
    "--route", "routes", type=Text(), multiple=True, metavar="HOST/PATH", help="Gateway route; repeatable."
)
check_host_option = click.option(
    "--check-host",
    metavar="HOST",
    help="Host header of an HTTP check.  [default: the route's, or the address]",
)
_OPTIONS = (
    click.option("--replicas", type=WholeNumber(0), metavar="N", help="Number of instances.  [default: 1]"),
    click.option("--every-node", is_flag=True, help="Run one instance on each matching node."),
    click.option("--singleton", is_flag=True, help="Never run two instances; stops without a quorum."),
    click.option("--min", "min_replicas", type=WholeNumber(1), metavar="N", help="Autoscale down to N."),
    click.option("--max", "max_replicas", type=WholeNumber(1), metavar="N", help="Autoscale up to N."),
    click.option(
        "--target", type=Pair(), metavar="cpu=N", help="Percent of --cpu to aim for.  [default: 60]"
    ),
    _duration("--scale-down-after", "Low load needed to scale down.  [default: 5m]", or_none=True),
    click.option(
        "--port",
        "ports",
        type=Text(),
        multiple=True,
        metavar="NAME[=N]",
        help="A port; the first is passed as PORT.",
    ),
    click.option("--check", metavar="CHECK", help="http:/PATH, tcp, none or a command.  [default: tcp]"),
    check_host_option,
    _duration("--check-interval", "Time between checks.  [default: 2s]"),
    _duration("--check-timeout", "Time limit of a check.  [default: 2s]"),
    click.option("--tls/--no-tls", default=None, help="Provide certificates in $RAFTOS_TLS_DIR."),
    click.option("--reload-signal", metavar="SIGNAL", help="HUP, USR1 or USR2, sent after their renewal."),
    click.option("--spread", type=Text(), metavar="LABEL", help="Label to spread over.  [default: node]"),
    route_option,
    click.option(
        "--rate-limit", type=WholeNumber(0), metavar="N", help="Gateway requests per second and client."
    ),
    _duration("--replace-after", "Replace instances of a silent node.  [default: 30s]", or_none=True),
    _duration("--drain", "From leaving discovery to the stop signal.  [default: 5s]", or_none=True),
    _duration("--min-healthy", "Healthy time before an update goes on.  [default: 3s]", or_none=True),
    _duration("--healthy-deadline", "Time allowed to become healthy.  [default: 1m]"),
    click.option(
        "--max-unavailable",
        type=WholeNumber(0),
        metavar="N",
        help="Without room, stop up to N old instances first.",
    ),
    click.option(
        "--script", type=click.Path(), metavar="FILE", help="Run this local script; CMD is its arguments."
    ),
    service_job_options,
    click.option(
        "--volume",
        "volumes",
        type=Text(),
        multiple=True,
        metavar="NAME[:PATH]",
        help="A lasting directory on one node, in $RAFTOS_VOLUME_NAME; repeatable.",
    ),
    click.option("--before", metavar="CMD", help="A shell command that runs once before each new version."),
    task_options("service", cpu="CPU cores to reserve.  [default: 0.1]"),
)


def service_options(command: Callback) -> Callback:
    """Add the options that `service_arguments` reads."""
    for option in reversed(_OPTIONS):
        command = option(command)
    return command


def service_arguments(options: dict[str, Any]) -> dict[str, Any]:
    """Return the keyword arguments for the options that were given. Raises InvalidInput."""
    from raftos.client.options.table import job_arguments
    from raftos.client.services.definition import ServiceOptions

    given = {name: value for name, value in options.items() if value not in (None, ())}
    given |= task_arguments("service", options)
    for name in given.keys() & {"routes", "inputs"}:
        given[name] = list(filter(None, given[name]))
    for name, value in job_arguments(given).items():
        if value is False:  # The flag was not given.
            del given[name]
    if "target" in given:
        metric = given["target"][0]
        percent = given["target"][1].removesuffix("%")
        if metric != "cpu" or not (percent.isascii() and percent.isdigit() and len(percent) < 6):
            raise InvalidInput("write --target as cpu=PERCENT, like cpu=60")
        given["target_cpu_percent"] = int(percent)
    known = ServiceOptions.__annotations__.keys() - {"cpu", "memory", "gpu"}  # These are in `needs`.
    return {name: value for name, value in given.items() if name in known}
