"""A client that writes every 5 ms resumes automatically after it loses the leader.

`bench/` measures the gap; these tests only check the behaviour, and print the gap (`pytest -rP`). The client
has the cluster's endpoints and default settings.
"""

from __future__ import annotations

import asyncio
import itertools
import time
from collections.abc import Callable

import pytest

from raftos.dev.cluster import Member
from tests.cluster.harness.daemons import Cluster
from tests.cluster.harness.load import Load
from tests.cluster.harness.writers import moment

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(120)]

PACE_S = 0.005
WRITES = 200
Action = Callable[[Cluster, Member], None]
FAULTS: dict[str, tuple[Action, Action]] = {
    "killed": (Cluster.kill, Cluster.start),
    "paused": (Cluster.pause, Cluster.resume),
}


@pytest.fixture
def cluster(any_cluster: Cluster) -> Cluster:
    return any_cluster


class SteadyClient(Load):
    """Writes `steady/1`, `steady/2`, ... one after another; any error ends it and fails the test."""

    def __init__(self, cluster: Cluster) -> None:
        super().__init__(cluster)
        self.acknowledged_at: list[float] = []
        """The monotonic time of each acknowledgement; write N is at index N - 1."""

    @property
    def acknowledgements(self) -> int:
        return len(self.acknowledged_at)

    @property
    def largest_gap_s(self) -> float:
        return max(after - before for before, after in itertools.pairwise(self.acknowledged_at))

    async def _work(self) -> None:
        async with self._cluster.async_client(self._cluster.dev.endpoints) as client:
            while not self._stop.is_set():
                number = len(self.acknowledged_at) + 1
                written = await client.kv.put(f"steady/{number}", str(number))
                assert written.version == 1, f"write {number} was applied twice"
                self.acknowledged_at.append(time.monotonic())
                await asyncio.sleep(PACE_S)


@pytest.mark.parametrize("seed", range(1, 6))
@pytest.mark.parametrize("fate", FAULTS)
def test_steady_writes_survive_leader_loss(cluster: Cluster, fate: str, seed: int) -> None:
    """No write fails, is lost or is duplicated, either when the leader fails or when it returns."""
    inject, undo = FAULTS[fate]
    with SteadyClient(cluster) as steady:
        steady.progress(WRITES)
        moment(seed)
        victim = cluster.leader()
        inject(cluster, victim)
        steady.progress(WRITES)
        print(f"largest gap, leader {fate}: {steady.largest_gap_s * 1000:.0f} ms")
        undo(cluster, victim)
        steady.progress(WRITES)
    cluster.settle()
    for member in cluster.members:
        with cluster.client(member) as client:
            found = {item.key: (item.value.decode(), item.version) for item in client.kv.list("steady/")}
        expected = range(1, len(steady.acknowledged_at) + 1)
        assert found == {f"steady/{number}": (str(number), 1) for number in expected}


def test_first_write_fails_over_from_a_hung_member(cluster: Cluster) -> None:
    cluster.settle()
    hung = cluster.leader()
    endpoints = cluster.endpoints(hung)
    cluster.pause(hung)
    for command in ("kv put k first", "secret set s", "fs mkdir /d", "kv put k second"):
        done = cluster.cli(*command.split(), "--endpoint", ",".join(endpoints), stdin=b"value")
        assert done.exit_code == 0, done.output
    cluster.resume(hung)
    cluster.settle()
    with cluster.client(hung) as client:
        item = client.kv.get("k")
        assert item.value == b"second"
        assert item.version == 2
        assert client.secrets.get("s") == b"value"
