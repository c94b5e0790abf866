"""One run of the liveness mode. Consecutive seeds go through every fault with every size of cluster."""

from __future__ import annotations

from tests.simulation.system.cluster import simulate
from tests.simulation.system.liveness import lasting_faults
from tests.simulation.system.liveness.majority import WorkingMajority
from tests.simulation.system.liveness.outage import Outage

SIZES = (5, 3, 7)
KINDS = len(lasting_faults.ALL) + 1
"""The last kind of seed leaves no majority. The number must not be a multiple of the number of sizes."""


def run_seed(seed, *, trace=False):
    """Return the run's digest. Raises Violation, AssertionError, or the unexpected error of an SDK call."""

    def scenario(cluster):
        kind = seed % KINDS
        if kind < len(lasting_faults.ALL):
            return WorkingMajority(cluster, lasting_faults.ALL[kind], has_replicas=seed % 2 == 1).run()
        return Outage(cluster, cluster.random.choice(lasting_faults.WITHOUT_QUORUM)).run()

    return simulate(scenario, seed, members=SIZES[seed % len(SIZES)], agents=2, trace=trace)
