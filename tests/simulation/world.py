"""A cluster on virtual time: real replicas, journals and state machines, with a simulated network and disks.

A seed determines the whole run. A world is a timeline (`timeline.py`) with these parts:

    nodes   the hosts, each with its disks and, while it runs, its replica       node.py
    wires   links between members, and the frames on them                        wires.py
    disks   write latency, full disks and power failures                         disks.py
    turns   the driver's work between a replica and its surroundings             turns.py
    lives   starts, pauses and crashes                                           lives.py

The nemesis (`nemesis.py`) injects the faults (`faults.py`) of the seed's plan (`plan.py`). `history` records
the clients' operations, and `ledger` the events for watchers.
"""

from __future__ import annotations

from collections import Counter
from functools import partial
from pathlib import Path

from raftos.consensus.configuration import Change, Configuration
from raftos.consensus.raft.guard import Rules
from tests.simulation.care import Care, domains_with
from tests.simulation.disks import Disks
from tests.simulation.history import History
from tests.simulation.ledger import Ledger
from tests.simulation.lives import Lives
from tests.simulation.node import Node
from tests.simulation.plan import Plan
from tests.simulation.timeline import Timeline
from tests.simulation.turns import Turns
from tests.simulation.wires import Wires


class World(Timeline):
    """All simulated members, their network and disks, and the clock."""

    def __init__(
        self,
        seed: int,
        folder: Path,
        *,
        plan: Plan | None = None,
        rules: Rules | None = None,
        care: Care | None = None,
        trace: bool = False,
    ) -> None:
        super().__init__(seed, trace=trace)
        plan = plan or Plan()
        self.care = care or Care()
        self.domains = domains_with(self.care)
        self.history = History()
        self.ledger = Ledger()
        self._folder = folder
        self.healed_at: float | None = None
        names = [f"n{number}" for number in range(1, plan.members + 1)]
        first = Configuration.of(names)
        self.nodes = {name: Node(name, folder / name, self, first) for name in names}
        self.wires = Wires(self, self.nodes, self.care, plan.delay_s)
        self.disks = Disks(self, self.care)
        self.turns = Turns(self, self.wires, self.disks, self.history, self.ledger)
        self.lives = Lives(
            self,
            self.nodes,
            self.wires,
            self.disks,
            self.turns,
            self.history,
            self.domains,
            rules or Rules(),
            self.care,
            plan,
        )
        self.faults: Counter[str] = Counter()
        """The number of injected faults, by kind."""
        for node in self.nodes.values():
            self._begin(node)
        self.after(0.0, self.wires.keep_connecting)

    def _begin(self, node: Node) -> None:
        node.stop = partial(self.lives.stop, node)
        node.turn = partial(self.turns.take, node)
        self.lives.start(node.name)

    def new_machine(self) -> str:
        """Start a new node that is not in the cluster yet, and return its name."""
        name = f"n{len(self.nodes) + 1}"
        self.nodes[name] = node = Node(name, self._folder / name, self, Configuration(()))
        self._begin(node)
        return name

    @property
    def names(self) -> list[str]:
        """The names of all nodes that are not permanently gone."""
        return [node.name for node in self.nodes.values() if not (node.lost or node.gone)]

    def change(self, change: Change) -> bool:
        """Request a membership change from the leader; False if there is none or it is paused."""
        leader = self.leader()
        if leader is None or self.nodes[leader].paused:
            return False
        node = self.nodes[leader]
        self.note("change", leader, change)
        node.replica.change(self.now, object(), change, self.now + 2.0)
        node.kick()
        return True

    def configuration(self) -> Configuration | None:
        """The current leader's configuration; None if there is no leader."""
        leader = self.leader()
        return None if leader is None else self.nodes[leader].replica.core.configuration

    def leader(self) -> str | None:
        """The running leader with the highest term, if any."""
        leading = [node for node in self.nodes.values() if node.up and node.replica.core.is_leader]
        return max(leading, key=lambda node: node.replica.core.term).name if leading else None

    def heal(self) -> None:
        """End all faults of links, members and disks."""
        self.note("heal")
        self.healed_at = self.now
        self.disks.heal()
        self.wires.heal()
        self.lives.heal()

    def stop(self) -> None:
        for node in self.nodes.values():
            if node.up:
                node.close()
                node.up = False
