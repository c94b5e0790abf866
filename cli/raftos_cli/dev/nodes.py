"""The arguments that name a dev cluster's nodes: `2`, `n2` or `leader`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import click

from raftos.dev.place import LEADER
from raftos.errors import RaftosError
from raftos_cli.common.base import Invocation, ParamType
from raftos_cli.dev.location import place_of

if TYPE_CHECKING:
    from raftos.dev.cluster import DevCluster
    from raftos.dev.record import Member

Node = int | str
"""A node's number, or `leader`."""


class Number(ParamType[int]):
    """A member's 1-based number. Its name, such as n2, is also accepted."""

    name = "N"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int:
        digits = str(value).removeprefix("n")
        if not (digits.isascii() and digits.isdigit()):
            self.fail(f"{value!r} is not the number of a member; they are numbered from 1", param, ctx)
        return int(digits)


class NumberOrLeader(ParamType[Node]):
    name = "N"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Node:
        return LEADER if value == LEADER else Number().convert(value, param, ctx)


class NodeGroup(ParamType[list[Node]]):
    name = "NODES"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> list[Node]:
        return [NumberOrLeader().convert(each.strip(), param, ctx) for each in value.split(",")]


def find_node(run: Invocation, cluster: DevCluster, node: Node) -> Member:
    """Return the node that an argument names. Raises InvalidInput, NotReady.

    For `leader`, it waits for an election.
    """
    from raftos.dev.startup import wait_for_leader

    return cluster.member(node) if isinstance(node, int) else wait_for_leader(cluster, run.timeout_s)


def complete_numbers(ctx: click.Context, _param: click.Parameter, incomplete: str) -> list[str]:
    """Complete node numbers for the shell."""
    try:
        members = place_of(ctx.ensure_object(Invocation)).current().machines
    except RaftosError:
        return []
    return [number for each in members if (number := each.name[1:]).startswith(incomplete)]


number_argument = click.argument("number", metavar="N", type=Number(), shell_complete=complete_numbers)
node_argument = click.argument("number", metavar="N", type=NumberOrLeader(), shell_complete=complete_numbers)
