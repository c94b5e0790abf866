"""How well backfill uses eight nodes, in virtual time: `python -m bench.compute.backfill`."""

from __future__ import annotations

import sys
import tempfile
from contextlib import closing
from pathlib import Path

from tests.unit.scheduler.planned import Cluster
from tests.unit.scheduler.task_mix import run_mix

MIN_UTILIZATION = 0.85


def main() -> None:
    is_missed = False
    for seed in range(3):
        with tempfile.TemporaryDirectory() as name, closing(Cluster(Path(name, "state"))) as cluster:
            found = run_mix(cluster, seed, nodes=8, waiting=100, count=2_000)
        print(
            f"seed {seed}: {found.utilization:.1%} of the cores reserved while fitting work waits; "
            f"{found.late} of {found.promises} groups started after the time that was named"
        )
        is_missed |= found.utilization < MIN_UTILIZATION or found.late > 0
    sys.exit(int(is_missed))


if __name__ == "__main__":
    main()
