"""`backup restore-files` against `backup get` and `fs sync`: `python -m bench.files.from_backup`."""

from __future__ import annotations

import argparse
import os
import tempfile
import time
from contextlib import closing
from pathlib import Path

from bench.harness.figures import parse_when_idle
from bench.harness.raftos_cluster import Raftos

FILE_BYTES = 1_000


def timed_s(home: Path, *commands: list[str]) -> float:
    """Run commands in a new cluster, which has none of the contents."""
    with closing(Raftos(home)) as cluster:
        cluster.start()
        began_s = time.monotonic()
        for command in commands:
            cluster.cli(*command)
        return time.monotonic() - began_s


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--files", type=int, default=10_000)
    arguments = parse_when_idle(parser)
    with tempfile.TemporaryDirectory() as root:
        for number in range(arguments.files):
            file = Path(root, f"tree/{number // 100}/{number}")
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_bytes(os.urandom(FILE_BYTES))
        target = f"{root}/target"
        copy = f"{root}/copy"
        timed_s(Path(root, "source"), ["fs", "sync", f"{root}/tree", "/d"], ["backup", "create", target])
        direct_s = timed_s(Path(root, "direct"), ["backup", "restore-files", target, "/d"])
        local_s = timed_s(
            Path(root, "local"), ["backup", "get", target, "/d", copy], ["fs", "sync", copy, "/d"]
        )
    print(f"restore-files {direct_s:.1f} s, get and sync {local_s:.1f} s (target: no longer)")
    raise SystemExit(direct_s > local_s)


if __name__ == "__main__":
    main()
