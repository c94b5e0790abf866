"""`raftos dev crash | partition | heal`: the loss of a host, or of the network between hosts."""

from __future__ import annotations

import click

from raftos.errors import Conflict
from raftos_cli.common.base import Command, Invocation, pass_invocation
from raftos_cli.dev.commands import partitions_value, report_member
from raftos_cli.dev.location import locked_cluster
from raftos_cli.dev.nodes import Node, NodeGroup, complete_numbers, find_node, node_argument


@click.command(
    "crash",
    cls=Command,
    examples="""
        raftos dev crash 1      simulate the loss of a host
        raftos dev crash leader
    """,
)
@node_argument
@pass_invocation
def crash(run: Invocation, number: Node) -> None:
    """Kill node N together with its tasks and services.

    They get no warning, as when a host fails. The node's data stays.
    """
    with locked_cluster(run) as cluster:
        node = find_node(run, cluster, number)
        cluster.crash(node)
    message = f"{node.name} and its tasks are dead; `raftos dev restart {node.number}` starts it again."
    report_member(run, cluster, node, message)


@click.command(
    "partition",
    cls=Command,
    examples="""
        raftos dev partition leader    separate it from all other nodes
        raftos dev partition 1,2 3
        raftos dev partition 1 2       n3 still reaches both
    """,
)
@click.argument("group", type=NodeGroup(), shell_complete=complete_numbers)
@click.argument("other", type=NodeGroup(), required=False, shell_complete=complete_numbers)
@pass_invocation
def partition(run: Invocation, group: list[Node], other: list[Node] | None) -> None:
    """Silently drop all traffic between two groups of nodes.

    A group is a comma-separated list of nodes. OTHER defaults to all other nodes. Clients still reach both
    sides, but a task reaches only the members on its node's side. Partitions add up until `raftos dev heal`.
    """
    with locked_cluster(run) as cluster:
        if cluster.is_stopped:
            raise Conflict("this cluster is stopped; `raftos dev start` starts it again")
        nodes = {each: find_node(run, cluster, each) for each in dict.fromkeys(group + (other or []))}
        added = cluster.partition(
            [nodes[each] for each in group], None if other is None else [nodes[each] for each in other]
        )
    run.output.data({"partitions": partitions_value(cluster)}, lambda: None)
    run.output.say(f"Partitioned {added.describe(cluster.names)}; `raftos dev heal` reconnects them.")


@click.command(
    "heal",
    cls=Command,
    examples="""
        raftos dev heal
    """,
)
@pass_invocation
def heal(run: Invocation) -> None:
    """End all partitions."""
    with locked_cluster(run) as cluster:
        cluster.heal()
    run.output.data({"partitions": partitions_value(cluster)}, lambda: None)
    run.output.say("No node is partitioned.")
