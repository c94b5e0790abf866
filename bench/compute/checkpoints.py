"""The time of `raftos-checkpoint` after a small change, with and without unchanged outputs."""

from __future__ import annotations

import argparse
import json
import tempfile
from contextlib import chdir, closing
from pathlib import Path

from bench.harness.figures import parse_when_idle
from bench.harness.raftos_cluster import Raftos

JOB = """
import json, os, pathlib, statistics, subprocess, sys, time

def declare_s(step):
    pathlib.Path(os.environ["RAFTOS_CHECKPOINT"], "step").write_text(str(step))
    started_s = time.monotonic()
    subprocess.run(["raftos-checkpoint"], check=True)
    return time.monotonic() - started_s

def median_s():
    return statistics.median(declare_s(step) for step in range(21))

size_bytes, count = map(int, sys.argv[1:])
alone_s = median_s()
for number in range(count):
    pathlib.Path(os.environ["RAFTOS_OUTPUT"], str(number)).write_bytes(os.urandom(size_bytes // count))
first_s = declare_s(-1)
pathlib.Path(os.environ["RAFTOS_RESULT"]).write_text(json.dumps([alone_s, first_s, median_s()]))
for output in pathlib.Path(os.environ["RAFTOS_OUTPUT"]).iterdir():
    output.unlink()
"""


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "counts", type=int, nargs="*", default=[1, 100, 2_000], help="numbers of output files"
    )
    parser.add_argument("--megabytes", type=int, default=500)
    arguments = parse_when_idle(parser)
    size_bytes = arguments.megabytes * 10**6
    with tempfile.TemporaryDirectory() as name, closing(Raftos(Path(name) / "home")) as cluster, chdir(name):
        cluster.start()
        Path("job.py").write_text(JOB)
        for count in arguments.counts:
            done = cluster.cli("run", "job.py", "-o", "json", "--", str(size_bytes), str(count))
            alone_s, first_s, beside_s = json.loads(done)["result"]
            print(
                f"{count:,} files: {alone_s * 1000:.0f} ms alone, {beside_s * 1000:.0f} ms beside them "
                f"({beside_s / alone_s:.1f} x; target 3), {first_s:.1f} s to store them"
            )


if __name__ == "__main__":
    main()
