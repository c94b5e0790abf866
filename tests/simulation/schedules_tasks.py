"""Directed schedules for tasks, which show why nodes need leases and task commands need a term."""

from __future__ import annotations

from raftos.state.domains.tasks import Spec, Submit
from tests.simulation.machines import Fleet, Submitter
from tests.simulation.planning import DOWN_AFTER_MS
from tests.simulation.steps import Schedule, isolate
from tests.simulation.workload import Client
from tests.simulation.world import World

TWICE = r"task .* has 2 live attempts"


def _start_fleet(world: World) -> Fleet:
    """Start two task nodes, of which the second is still partitioned and so not registered."""
    fleet = Fleet(world, 2)
    fleet.lasts_s = 60.0
    fleet.planning.go()
    for machine in fleet.machines:
        machine.go()
    fleet.machines[1].is_cut = True
    world.run(1.0)
    return fleet


def _cut_off_machine(world: World, client: Client, a: str, b: str, c: str) -> None:
    """A node is partitioned, so its task is started on the other node."""
    del client, a, b, c
    fleet = _start_fleet(world)
    Submitter(world, "submitter").command(Submit(Spec(("work",))), lambda _: None)
    world.run_until(lambda: fleet.began == 1, 5, "the start of a task")
    first, second = fleet.machines
    first.is_cut, second.is_cut = True, False
    world.run_until(lambda: fleet.began == 2, 5, "the start on another machine")


def _late_verdict(world: World, client: Client, a: str, b: str, c: str) -> None:
    """A partitioned leader declares an unstarted attempt lost, while the next leader lets it start.

    The old leader's `tasks.Lose` is forwarded to the new one when the partition heals.
    """
    del client
    fleet = _start_fleet(world)
    first, second = fleet.machines
    first.is_cut = True
    world.run(0.3)
    Submitter(world, "submitter").command(Submit(Spec(("work",), ports=("web",))), lambda _: None)
    world.run(DOWN_AFTER_MS / 1000 - 0.6)
    isolate(world, a, b, c)
    world.run(0.5)
    first.is_cut = False
    world.run_until(lambda: fleet.began == 1, 5, "the start under the next leader")
    second.is_cut = False
    world.run(0.7)
    # Partition the node briefly, within its lease, so that it misses the stop order.
    first.is_cut = True
    for other in (b, c):
        world.wires.unstall(a, other)
        world.wires.unstall(other, a)
    world.run(2.0)


TASK_SCHEDULES = {
    "cut-off machine": Schedule("lease", TWICE, _cut_off_machine, range(3)),
    "late verdict": Schedule("term", TWICE, _late_verdict, range(6)),
    "late verdict for a leader without a claim": Schedule("claim", TWICE, _late_verdict, range(6)),
}
