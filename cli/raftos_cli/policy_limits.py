"""`raftos policy limit`: limits on the tasks and sessions of a policy's principals."""

from __future__ import annotations

from typing import TYPE_CHECKING

import click

from raftos_cli.common.base import (
    Command,
    Duration,
    Invocation,
    Parsed,
    Text,
    WholeNumber,
    duration_text,
    parsers,
    pass_invocation,
)

if TYPE_CHECKING:
    from raftos.state.domains.access import PolicyLimits


def limits_text(limits: PolicyLimits) -> str:
    from raftos.state.domains.tasks import amount_of

    def text(name: str, amount: int) -> str:
        if name == "session_ms":
            return f"sessions of {duration_text(amount)}" if amount else "no sessions"
        return f"priority {amount}" if name == "priority" else amount_of(name, amount)

    return ", ".join(text(*each) for each in limits.given().items()) or "no limits"


@click.command(
    "limit",
    cls=Command,
    examples="""
        raftos policy limit personal --cpu 8 --memory 32GiB --gpu 1
        raftos policy limit personal --queued 10000 --priority 50 --session-time 12h
        raftos policy limit personal --reset
    """,
)
@click.argument("name", type=Text())
@click.option(
    "--cpu", type=Parsed(lambda text: parsers().parse_cores(text)), metavar="N", help="Reserved cores."
)
@click.option(
    "--memory",
    type=Parsed(lambda text: parsers().parse_memory(text)),
    metavar="SIZE",
    help="Reserved memory.",
)
@click.option("--gpu", type=WholeNumber(0), metavar="N", help="Reserved GPUs.")
@click.option("--queued", type=WholeNumber(0), metavar="N", help="Tasks that wait to start.")
@click.option("--priority", type=WholeNumber(0, 100), metavar="N", help="The highest priority.")
@click.option("--session-time", type=Duration(or_none=True), help="A session's time, with extensions.")
@click.option("--reset", is_flag=True, help="Remove the limits that are not given.")
@pass_invocation
def limit(
    run: Invocation, /, name: str, session_time: float | None, reset: bool, **given: int | None
) -> None:
    """Show the limits of the policy NAME, or change the given ones.

    They apply to each of its users and tokens separately, and not to admins. If several policies of a
    principal set a limit, the highest applies. Where `personal` sets none, that of `unrestricted` applies.
    """
    from raftos.state.domains.access import PolicyLimits

    given["session_ms"] = None if session_time is None else round(session_time * 1000)
    changes = {field: amount for field, amount in given.items() if amount is not None}
    with run.client() as client:
        found = next((each for each in client.access.policies().items if each.name == name), None)
        limits = PolicyLimits() if reset or found is None else found.limits or PolicyLimits()
        if changes or reset or found is None:  # The cluster reports an unknown policy.
            limits = client.access.set_limits(name, PolicyLimits(**limits.given() | changes))
    run.output.record(limits, name, lambda: f"{name}: {limits_text(limits)}")
