"""Preemptible tasks, groups, services and retries under random faults. The cluster checks for overlaps."""

from functools import partial

import pytest

from tests.simulation.system import seeds
from tests.simulation.system.cluster import simulate
from tests.simulation.system.workloads import PreemptibleTasks, Services

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(300)]


@pytest.mark.parametrize("seed", range(8))
def test_every_task_ends_in_order(seed):
    simulate(partial(seeds._run, (PreemptibleTasks, Services)), seed, agents=2, trace=False)
