"""Puts of larger values beside etcd, and their effect on other keys: `tox -e bench -- --only sizes`."""

from __future__ import annotations

import shutil
from collections.abc import Callable, Iterator
from contextlib import closing
from functools import partial
from pathlib import Path

from bench.claims import compare
from bench.harness.etcd import Etcd
from bench.harness.figures import Load, Row, median
from bench.harness.raftos_cluster import Raftos
from bench.harness.team import TeamEtcd, TeamRaftos

ETCD_OPTIONS = ("--snapshot-count", "10000")
"""By default, each member of etcd 3.5 keeps 100,000 entries in memory: over 6 GiB of the largest values."""


def in_turns(rounds: int, *runs: Callable[[], Load]) -> list[list[float]]:
    rates: dict[Callable[[], Load], list[float]] = {run: [] for run in runs}
    for number in range(rounds):
        for run in runs[:: -1 if number % 2 else 1]:
            rates[run].append(run().check().ops_per_s)
    return [rates[run] for run in runs]


def beside_etcd(
    fresh: Callable[[], Path], rounds: int, in_flight: int, seconds: float, keys: int, size: int
) -> list[list[float]]:
    """Each run has a new cluster, so that no snapshot of one run slows the next.

    Its data is then deleted, because etcd keeps every revision, and a few runs would fill the disk.
    """

    def run(create: Callable[[Path], Raftos | Etcd]) -> Load:
        folder = fresh()
        with closing(create(folder)) as cluster:
            cluster.start()
            load = cluster.load("put", in_flight, seconds, keys=keys, value_bytes=size)
        shutil.rmtree(folder)
        return load

    return in_turns(rounds, lambda: run(TeamRaftos), lambda: run(partial(TeamEtcd, options=ETCD_OPTIONS)))


def rows(fresh: Callable[[], Path], rounds: int, seconds: float) -> Iterator[Row]:
    with closing(Raftos(fresh())) as crowded, closing(Raftos(fresh())) as plain:
        crowded.start()
        plain.start()
        crowded.fill(100, value_bytes=500_000)
        crowded.settle()
        ours, peer = in_turns(
            rounds, lambda: crowded.load("cas", 64, seconds), lambda: plain.load("cas", 64, seconds)
        )
    yield Row(
        "conditional puts beside 100 values of 500 kB, against none", median(ours), "/s", median(peer), 0.65
    )
    ours, peer = beside_etcd(fresh, rounds, 64, 2 * seconds, 10_000, 2_048)
    yield compare("writes of 2 KiB", ours, "/s", peer)
    ours, peer = beside_etcd(fresh, rounds, 16, 15 * seconds, 1_000, 65_536)
    yield compare("writes of 64 KiB", ours, "/s", peer)
