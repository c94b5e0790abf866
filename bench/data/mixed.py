"""Mixed work beside etcd, with the shares of YCSB's workloads.

Unlike in YCSB, keys are drawn uniformly, a listing always has ten keys, and a put replaces an existing key.
An update is a get followed by a put that expects the version which was read.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

from bench.claims import bound
from bench.harness.etcd import Etcd
from bench.harness.figures import Load, Row, median_load
from bench.harness.raftos_cluster import Raftos
from bench.steady import wait_until_quiet

IN_FLIGHT = 64
MIXES = {
    "YCSB A": "get:50,put:50",
    "YCSB B": "get:95,put:5",
    "YCSB E": "list:95,put:5",
    "YCSB F": "get:50,update:50",
    "gets, puts and listings": "get:70,put:25,list:5",
}


def rows(fresh: Callable[[], Path], rounds: int, seconds: float, keys: int) -> Iterator[Row]:
    with closing(Raftos(fresh())) as raftos, closing(Etcd(fresh())) as etcd:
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
            ours = median_load(loads[raftos])
            peer = median_load(loads[etcd])
            what = f"{name} ({mix}) on {keys:,} keys, {IN_FLIGHT} in flight, against etcd"
            note = f"p99 {ours.p99_ms:.0f} and {peer.p99_ms:.0f} ms"
            yield Row(what, ours.ops_per_s, "/s", peer.ops_per_s, bound(name), note=note)
