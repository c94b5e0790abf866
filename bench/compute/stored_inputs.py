"""The time to submit a job for many stored files of 1 MB, against as many of 1 kB."""

from __future__ import annotations

import argparse
import os
import statistics
import tempfile
from contextlib import chdir, closing
from functools import partial
from pathlib import Path

from bench.compute.jobs import wall_s
from bench.files.backup import measure
from bench.harness.figures import parse_when_idle
from bench.harness.raftos_cluster import Raftos

SIZES = {"small": 1_000, "large": 1_000_000}
ROUNDS = 5


def store(cluster: Raftos, home: Path, folder: str, count: int) -> None:
    """Upload files with equal contents, which share their chunks, so that the disks need not hold 10 GB."""
    Path(folder).mkdir()
    first = Path(folder, "0")
    first.write_bytes(os.urandom(SIZES[folder]))
    for number in range(1, count):
        Path(folder, str(number)).hardlink_to(first)
    measure(cluster, home, "fs", "put", "-r", folder, f"/{folder}")


def submit_s(cluster: Raftos, home: Path, folder: str) -> float:
    # No node has the label, so the tasks stay pending and only the submission is measured.
    line = f"run job.sh --each-file /{folder}/* --detach --label absent=yes --name {folder} -- {{}}"
    took_s = wall_s(partial(measure, cluster, home, *line.split()))
    cluster.cli("task", "cancel", folder)
    return took_s


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("files", type=int, nargs="?", default=10_000)
    arguments = parse_when_idle(parser)
    with tempfile.TemporaryDirectory() as name, closing(Raftos(home := Path(name) / "home")) as cluster:
        cluster.start()
        with chdir(name):
            Path("job.sh").write_text("true\n")
            for folder in SIZES:
                store(cluster, home, folder, arguments.files)
            rounds = [[submit_s(cluster, home, folder) for folder in SIZES] for _ in range(ROUNDS + 1)]
    small_s, large_s = map(statistics.median, zip(*rounds[1:], strict=True))
    print(
        f"{arguments.files:,} stored files: {small_s:.2f} s at 1 kB, {large_s:.2f} s at 1 MB "
        f"({large_s / small_s:.2f} x; target 1.2)"
    )


if __name__ == "__main__":
    main()
