"""The overhead of `raftos run` against `uv run`, and its cost with many inputs."""

from __future__ import annotations

import argparse
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import chdir, closing
from pathlib import Path

from bench.files.backup import measure
from bench.harness.figures import parse_when_idle
from bench.harness.raftos_cluster import Raftos

SCRIPT = '# /// script\n# dependencies = ["six"]\n# ///\nimport six, time\ntime.sleep(1)\n'
ROUNDS = 5


def wall_s(action: Callable[[], object]) -> float:
    started_s = time.monotonic()
    action()
    return time.monotonic() - started_s


def compare_with_uv(cluster: Raftos, home: Path) -> None:
    uv = [Path(sys.executable).with_name("uv"), "run", "--quiet", "--script", "job.py"]
    actions = (lambda: measure(cluster, home, "run", "job.py"), lambda: subprocess.run(uv, check=True))
    _cold, *rounds = ([wall_s(action) for action in actions] for _ in range(ROUNDS + 1))
    ours_s, uv_s = map(statistics.median, zip(*rounds, strict=True))
    print(
        f"cached script: raftos run {ours_s:.2f} s, uv run {uv_s:.2f} s ({ours_s / uv_s:.2f} x; target 1.5)"
    )


def submit_twice(cluster: Raftos, home: Path, count: int) -> None:
    Path("in").mkdir()
    names = [f"in/{number}" for number in range(count)]
    for name in names:
        Path(name).write_text(name.ljust(4096))
    Path("items").write_text("\n".join(names))
    # No node has the label, so the tasks stay pending and only the submission is measured.
    line = "run job.py --input in --each items --detach --label absent=yes -- {}"
    for turn in ("first", "second"):
        before = staged_versions(cluster)
        started_s = time.monotonic()
        _, memory_mib = measure(cluster, home, *line.split())
        print(
            f"{count:,} inputs, {turn} submission: {time.monotonic() - started_s:.1f} s, "
            f"{len(staged_versions(cluster) - before):,} files uploaded, {memory_mib:.0f} MiB (target 300)"
        )


def staged_versions(cluster: Raftos) -> set[str]:
    return set(cluster.cli("fs", "ls", "/.jobs/admin/staged", "-o", "jsonl").splitlines())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("inputs", type=int, nargs="?", default=10_000)
    arguments = parse_when_idle(parser)
    with tempfile.TemporaryDirectory() as name, closing(Raftos(home := Path(name) / "home")) as cluster:
        cluster.start()
        with chdir(name):
            Path("job.py").write_text(SCRIPT)
            compare_with_uv(cluster, home)
            submit_twice(cluster, home, arguments.inputs)


if __name__ == "__main__":
    main()
