"""The task rate of `client.dask` against a `LocalCluster` with TLS."""

from __future__ import annotations

import argparse
import importlib
import operator
import os
import statistics
import tempfile
import time
from contextlib import closing
from pathlib import Path
from typing import Any

from bench.harness.figures import parse_when_idle
from bench.harness.raftos_cluster import Raftos
from raftos import Client

TARGET = 0.9


def rate_per_s(cluster: Any, tasks: int) -> float:
    began_s = time.perf_counter()
    results = cluster.gather(cluster.map(operator.neg, range(tasks), pure=False))
    took_s = time.perf_counter() - began_s
    assert sum(results) == -sum(range(tasks))
    while any(cluster.has_what().values()):  # Releasing the results must not slow down the other cluster.
        time.sleep(0.1)
    return tasks / took_s


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--workers", type=int, default=2)
    parser.add_argument("--tasks", type=int, default=5_000)
    parser.add_argument("--rounds", type=int, default=5)
    options = parse_when_idle(parser)
    distributed = importlib.import_module("distributed")
    with tempfile.TemporaryDirectory() as name, closing(Raftos(Path(name) / "home")) as nodes:
        nodes.start()
        os.environ["RAFTOS_HOME"] = f"{name}/home"
        local = distributed.LocalCluster(
            n_workers=options.workers, threads_per_worker=1, security=True, dashboard_address=None
        )
        with (
            local,
            local.get_client() as theirs,
            Client() as client,
            client.dask(options.workers, packages=[]) as ours,
        ):
            rounds = [
                [rate_per_s(each, options.tasks) for each in (ours, theirs)]
                for _ in range(options.rounds + 1)
            ]
    ours_per_s, theirs_per_s = map(statistics.median, zip(*rounds[1:], strict=True))
    print(
        f"client.dask {ours_per_s:,.0f} tasks/s, LocalCluster {theirs_per_s:,.0f} tasks/s: "
        f"{ours_per_s / theirs_per_s:.2f} x (target: {TARGET} x)"
    )


if __name__ == "__main__":
    main()
