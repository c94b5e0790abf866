"""`raftos counter`: changes and shows named counters."""

from __future__ import annotations

import click

from raftos_cli.common.base import Group, Invocation, Text, pass_invocation

counter = Group("counter", help="Change and show named counters.", examples="raftos counter get visits")


@counter.command("add", examples="raftos counter add visits --amount 2")
@click.argument("name", type=Text())
@click.option("--amount", type=int, default=1, show_default=True, help="The amount; negative to subtract.")
@pass_invocation
def add(run: Invocation, name: str, amount: int) -> None:
    """Add to the counter NAME, and print its value. Exits 4 if it would be negative."""
    with run.client() as client:
        changed = client.counters.add(name, amount)
    run.output.data(changed, lambda: str(changed.amount))


@counter.command("get", examples="raftos counter get visits")
@click.argument("name", type=Text())
@pass_invocation
def get(run: Invocation, name: str) -> None:
    """Print the value of the counter NAME."""
    with run.client() as client:
        found = client.counters.get(name)
    run.output.data(found, lambda: str(found.amount))
