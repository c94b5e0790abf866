"""Processes that make one blocking call at a time: the parts `workers` and `latencies` of `tox -e bench`.

All use the leader. etcd's workers use grpcio.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path

from bench.claims import compare, compare_rates
from bench.harness.distant_cluster import DistantRaftos
from bench.harness.figures import Load, Row
from bench.harness.network import Network
from bench.harness.raftos_cluster import Raftos
from bench.harness.team import TeamEtcd, TeamRaftos
from bench.harness.worker_pool import WorkerPool
from tests.compat.releases import CURRENT, RELEASED, build

PROCESSES = (1, 4, 16)
FAR_MS = 20
LATENCY_CASES = {
    0: {"2 writers": (2, 0.0), "4 writers": (4, 0.0), "300 random writes a second": (16, 0.05)},
    FAR_MS: {f"16 writers across {FAR_MS} ms": (16, 0.0)},
}
"""By the round trip between members: each case's processes, and their mean pause."""


def rows(fresh: Callable[[], Path], rounds: int, seconds: float) -> Iterator[Row]:
    """Compare the rates of puts and gets with etcd's."""
    with closing(TeamRaftos(fresh())) as ours, closing(TeamEtcd(fresh())) as peer, ExitStack() as stack:
        ours.start()
        peer.start()
        ours.set_variable("BENCH_ETCD_CERTIFICATE", str(peer.certificate))
        ours.set_variable("BENCH_ETCD_TOKEN", peer.token)
        pool = stack.enter_context(closing(WorkerPool(ours, max(PROCESSES))))
        our_leader = ours.nodes()[0].endpoint
        peer_leader = peer.endpoints[peer.leader()]
        for kind in ("put", "get"):
            for count in reversed(PROCESSES):
                our_loads = []
                peer_loads = []
                for _ in range(rounds):
                    our_loads.append(pool.load(kind, our_leader, count, seconds))
                    peer_loads.append(pool.load(f"etcd {kind}", peer_leader, count, seconds))
                yield compare_rates(f"{kind}s, {count} blocking", our_loads, peer_loads)


def latencies(fresh: Callable[[], Path], rounds: int, seconds: float) -> Iterator[Row]:
    """Compare the times of writes that gain nothing from waiting for others with the last release's."""
    versions = (CURRENT, build(RELEASED[-1], fresh()))
    for round_trip_ms, cases in LATENCY_CASES.items():
        with ExitStack() as stack:
            pools = dict(_start(stack, fresh(), str(each.bin / "python"), round_trip_ms) for each in versions)
            for name, (count, pause_s) in cases.items():
                loads: dict[str, list[Load]] = {leader: [] for leader in pools}
                for leader in [*pools] * rounds:
                    loads[leader].append(pools[leader].load("put", leader, count, seconds, pause_s))
                new, old = loads.values()
                yield compare(
                    f"{name}, median", [each.p50_ms for each in new], "ms", [each.p50_ms for each in old]
                )
                yield compare(
                    f"{name}, p99", [each.p99_ms for each in new], "ms", [each.p99_ms for each in old]
                )


def _start(stack: ExitStack, folder: Path, python: str, round_trip_ms: int) -> tuple[str, WorkerPool]:
    """Start a cluster and its workers, and return its leader's endpoint and the workers."""
    cluster: Raftos
    if round_trip_ms:
        network = stack.enter_context(closing(Network(folder.parent, round_trip_ms, 0)))
        cluster = DistantRaftos(folder, network, python)
    else:
        cluster = Raftos(folder, python)
    stack.callback(cluster.close)
    cluster.start()
    leader = cluster.nodes()[0].endpoint
    pool = stack.enter_context(closing(WorkerPool(cluster, max(PROCESSES))))
    pool.load("put", leader, max(PROCESSES), 1)
    return leader, pool
