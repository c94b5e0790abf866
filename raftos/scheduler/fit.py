"""Whether, and how often, a task fits on a node."""

from __future__ import annotations

from collections.abc import Mapping

from raftos.scheduler.nodes import Node
from raftos.state.domains.tasks import Demand

MAX_TASKS_PER_NODE = 4_000
"""Maximum tasks assigned to one node, however few resources they need, because each of the node's heartbeats
lists them all (`MAX_HELD`).
"""


def matches(node: Node, demand: Demand) -> bool:
    return node.level >= demand.level and has_labels(node, demand)


def has_labels(node: Node, demand: Demand) -> bool:
    return all(node.labels.get(label) == value for label, value in demand.where.items())


def fits(amounts: Mapping[str, int], demand: Demand) -> bool:
    return all(amounts.get(name, 0) >= amount for name, amount in demand.needs.items())


def count_fitting(amounts: Mapping[str, int], demand: Demand) -> int:
    counts = (amounts.get(name, 0) // amount for name, amount in demand.needs.items() if amount)
    return min((*counts, MAX_TASKS_PER_NODE))


def can_take(node: Node, demand: Demand) -> bool:
    """Whether the node could run a task with this demand if it were idle."""
    return matches(node, demand) and fits(node.capacity, demand)


def room_of(node: Node, demand: Demand) -> int:
    """How many tasks with this demand the node could run if it were idle."""
    return count_fitting(node.capacity, demand)
