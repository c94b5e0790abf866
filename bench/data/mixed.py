"""Mixed work beside etcd, with the shares of YCSB's workloads.

Unlike in YCSB, keys are drawn uniformly, a listing always has ten keys, and a put replaces an existing key.
An update is a get followed by a put that expects the version which was read.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

from bench.claims import compare_rates
from bench.harness.etcd import Etcd
from bench.harness.figures import Load, Row
from bench.harness.raftos_cluster import Raftos
from bench.harness.team import TeamEtcd, TeamRaftos
from bench.steady import wait_until_quiet

IN_FLIGHT = 64
MIXES = {
    "A: 50 % gets, 50 % puts": "get:50,put:50",
    "B: 95 % gets, 5 % puts": "get:95,put:5",
    "E: 95 % listings, 5 % puts": "list:95,put:5",
    "F: 50 % gets, 50 % updates": "get:50,update:50",
    "70 % gets, 25 % puts, 5 % listings": "get:70,put:25,list:5",
}


def rows(fresh: Callable[[], Path], rounds: int, seconds: float, keys: int) -> Iterator[Row]:
    with closing(TeamRaftos(fresh())) as raftos, closing(TeamEtcd(fresh())) as etcd:
        clusters = (raftos, etcd)
        for cluster in clusters:
            cluster.start()
            cluster.fill(keys)
        for name, mix in MIXES.items():
            loads: dict[Raftos | Etcd, list[Load]] = {raftos: [], etcd: []}
            for _ in range(rounds):
                for cluster in clusters:
                    loads[cluster].append(cluster.load(mix, IN_FLIGHT, seconds, keys=keys))
                    if cluster is raftos:
                        wait_until_quiet(raftos)  # Its snapshot must not slow etcd's turn.
            yield compare_rates(name, loads[raftos], loads[etcd])
