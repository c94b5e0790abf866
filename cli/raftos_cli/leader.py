"""`raftos leader`: shows the leader and transfers leadership."""

from __future__ import annotations

import click

from raftos_cli.common.base import Group, Invocation, Text, pass_invocation
from raftos_cli.common.names import nodes

leader = Group(
    "leader",
    help="Show the leader or transfer leadership.",
    examples="""
        raftos leader show
        raftos leader transfer n2
    """,
)


@leader.command(
    "show",
    examples="""
        raftos leader show
        raftos leader show -o json
    """,
)
@pass_invocation
def show(run: Invocation) -> None:
    """Print the leader's name.

    With -o json also its id, its endpoint and its term.
    """
    import msgspec

    with run.client() as client:
        value = msgspec.to_builtins(client.leader.show())
    run.output.data(value, lambda: str(value["leader"]))


@leader.command(
    "transfer",
    examples="""
        raftos leader transfer         to the most up-to-date voter
        raftos leader transfer n2
    """,
)
@click.argument("name", type=Text(), required=False, shell_complete=nodes)
@pass_invocation
def transfer(run: Invocation, name: str | None) -> None:
    """Transfer leadership to NAME, or to the most up-to-date voter.

    Writes pause briefly; none is lost.
    """
    import msgspec

    with run.client() as client:
        value = msgspec.to_builtins(client.leader.transfer(name))
    run.output.data(value, lambda: str(value["leader"]))
