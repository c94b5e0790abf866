"""A simulated client of services, and the invariants that must hold after the faults have healed.

`begins` in `machines.py` checks at every start that the singleton has no other live process.
"""

from collections import Counter

from raftos.state.domains.services import ListServices, PutService, ServiceSettings
from raftos.state.domains.tasks import Spec
from tests.simulation.caller import Caller
from tests.simulation.machines import LAST_SUBMIT_S, SINGLETON

QUICK = {"drain_ms": 200, "min_healthy_ms": 200, "replace_after_ms": 2_000}


class Deployer(Caller):
    """Updates and scales one service of each mode."""

    def __init__(self, world):
        super().__init__(world, "deployer", pace_s=1.0)

    def go(self):
        if self.stopped or self.world.now - self.world.began > LAST_SUBMIT_S:
            return
        random = self.world.random
        name, mode = random.choice((("web", "replicas"), ("logs", "every_node"), (SINGLETON, "singleton")))
        settings = ServiceSettings(mode=mode, replicas=random.randint(1, 4) if name == "web" else 1, **QUICK)
        self.command(
            PutService(name, Spec((random.choice("ab"),)), settings=settings), lambda _: self._next()
        )


def have_converged(yard):
    """Whether exactly the desired processes run, all healthy and of the current version."""
    leader = yard.world.leader()
    if leader is None:
        return False
    services = yard.world.nodes[leader].reader.query(ListServices()).items
    running = Counter((each.name, each.version) for machine in yard.machines for each in machine.instances())
    is_recorded = all(each.state == "healthy" and each.total == each.desired for each in services)
    return is_recorded and running == {(each.name, each.version): each.desired for each in services}
