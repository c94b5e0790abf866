"""What the nodes could run if they were idle. The cache replaces it whenever a node's record changes."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from functools import cached_property

from raftos.levels import MIN_LEVEL
from raftos.scheduler.fit import count_fitting
from raftos.scheduler.nodes import Node, has_labels
from raftos.scheduler.search import Search
from raftos.state.domains.tasks import Demand, amount_of

MAX_NAMED = 5
"""How many names a message lists before "and N more"."""


class Fleet:
    def __init__(self, nodes: Mapping[str, Node], *, with_drained: bool = False) -> None:
        self._all = nodes
        self._with_drained = with_drained
        self.obstacles: dict[int, str] = {}
        """The results of `obstacle` that the last explanation used, by shape."""

    @cached_property
    def nodes(self) -> list[Node]:
        """The nodes that accept tasks."""
        alive = (node for node in self._all.values() if node.alive)
        return [node for node in alive if not node.draining or (self._with_drained and _is_drained(node))]

    @cached_property
    def _undrained(self) -> Fleet:
        """The fleet as it would be if operators ended their drains."""
        return Fleet(self._all, with_drained=True)

    @cached_property
    def names(self) -> set[str]:
        return {node.name for node in self.nodes}

    @cached_property
    def departed(self) -> list[Node]:
        """The nodes that are down, and belong to a member."""
        down = (node for node in self._all.values() if node.is_known and not node.alive)
        return [node for node in down if node.agent and node.agent.endpoint]

    @cached_property
    def capacity(self) -> Counter[str]:
        """The total resources of the nodes that are up."""
        total: Counter[str] = Counter()
        for node in self._all.values():
            if node.alive:
                total.update(node.capacity)
        return total

    def share(self, amounts: Mapping[str, int]) -> float:
        """Return the largest fraction that these amounts are of any one resource of the cluster."""
        total = self.capacity
        return max((amount / total[name] for name, amount in amounts.items() if total[name]), default=0)

    @cached_property
    def possible(self) -> Search:
        """The search that rules out the submissions that cannot start, however many tasks end."""
        return Search().update({node.name: node.room_with(node.capacity) for node in self.nodes})

    @cached_property
    def _sizes(self) -> list[list[Node]]:
        """The nodes with equal capacities and levels, each in the order of their names."""
        sizes: dict[object, list[Node]] = {}
        for node in sorted(self.nodes, key=lambda node: node.name):
            sizes.setdefault((node.level, *node.capacity.items()), []).append(node)
        return list(sizes.values())

    @property
    def obstacle_steps(self) -> int:
        """About how many steps of a `Budget` one call of `obstacle` costs."""
        return len(self._sizes) // 2 + len(self.nodes) // 16

    def obstacle(self, demand: Demand) -> str:
        """Describe what keeps a demand off every node: drains, or a requirement. Empty if nothing does."""
        obstacle = self.unmet_requirement(demand)
        undrained = self._undrained
        if not obstacle or len(undrained.nodes) == len(self.nodes) or undrained.unmet_requirement(demand):
            return obstacle
        drained = (node for node in undrained.nodes if node.draining and has_labels(node, demand))
        names = sorted(node.name for node in drained if count_fitting(node.capacity, demand))
        more = f" and {len(names) - MAX_NAMED} more" if len(names) > MAX_NAMED else ""
        named = ", ".join(names[:MAX_NAMED]) + more
        return f"a node that is not drained; it can run on {named} after `raftos node undrain`"

    def unmet_requirement(self, demand: Demand) -> str:
        """Describe the requirement that no node meets, with the closest node; empty if a node meets all."""
        if not self.nodes:
            return "a node that accepts tasks; none is available"
        # Each `alike` is a list of nodes of one size, so its first node stands for all of them.
        labelled = ([node for node in alike if has_labels(node, demand)] for alike in self._sizes)
        matching = list(filter(None, labelled))
        if not matching:
            labels = ", ".join(f"{label}={value}" for label, value in sorted(demand.where.items()))
            excluded = ", ".join(demand.exclude_nodes)
            wanted = filter(None, (labels and f"with {labels}", excluded and f"other than {excluded}"))
            return f"a node {' '.join(wanted)}; no schedulable node matches"
        together = demand.together or 1
        outdated: list[str] = []
        slots = 0
        for alike in matching:
            count = count_fitting(alike[0].capacity, demand)
            if alike[0].level >= demand.level:
                slots += count * len(alike)
            elif count:
                outdated += [node.name for node in alike]
        if slots >= together:
            return ""
        if outdated:
            more = f" and {len(outdated) - MAX_NAMED} more" if len(outdated) > MAX_NAMED else ""
            return (
                f"a node with feature level {max(demand.level, MIN_LEVEL)}; "
                f"upgrade {', '.join(sorted(outdated)[:MAX_NAMED])}"
                f"{more} (an upgraded node gains the level once it is idle)"
            )
        if slots:
            return f"capacity for {together} tasks together; there is capacity for {slots}"
        nearest = min(
            (alike[0] for alike in matching), key=lambda node: (_excess(node, demand)[0], node.name)
        )
        _, name = _excess(nearest, demand)
        needed = demand.needs[name]
        available = nearest.capacity.get(name, 0)
        return f"{amount_of(name, needed)}; {nearest.name} is closest with {amount_of(name, available)}"


def _excess(node: Node, demand: Demand) -> tuple[float, str]:
    """The highest ratio of a demanded resource to the node's capacity, and that resource's name."""
    # A missing resource counts as half a unit, which is further away than any real amount.
    return max((amount / (node.capacity.get(name, 0) or 0.5), name) for name, amount in demand.needs.items())


def _is_drained(node: Node) -> bool:
    """Whether an operator has drained the node, which is otherwise closed only while it shuts down."""
    return node.agent is not None and node.agent.draining
