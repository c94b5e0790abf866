"""A fixed seed of each workload, and the replay of failures."""

import pytest

from raftos.files import replication
from tests.simulation.history import Violation
from tests.simulation.system.seeds import MIXES, run_seed

pytestmark = pytest.mark.timeout(300)


@pytest.mark.slow
def test_seed_is_safe_and_finishes_its_work():
    """`test_seed_replays_step_by_step` runs the other workloads."""
    assert run_seed(0, trace=True)


@pytest.mark.slow
def test_failing_seed_replays_to_the_same_failure(monkeypatch):
    monkeypatch.setattr(replication, "majority", lambda _group: 1)
    failures = []
    for _ in range(2):
        with pytest.raises(Violation, match="is durable only on") as failure:
            run_seed(1)
        failures.append(str(failure.value))
    assert failures[0] == failures[1]


@pytest.mark.nightly
@pytest.mark.parametrize("seed", range(len(MIXES)))
def test_seed_replays_step_by_step(seed):
    assert run_seed(seed) == run_seed(seed)
