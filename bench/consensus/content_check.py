"""What the members' content check costs: write throughput and p99 while it runs, and its memory.

The checks run back to back, one second apart. Rounds with and without them alternate, each after a restart.
"""

from __future__ import annotations

import argparse
import os
import tempfile
import time
from contextlib import closing
from pathlib import Path

import psutil

from bench.harness.figures import HEAD, Load, Row, line, median_load, parse_when_idle
from bench.harness.raftos_cluster import Raftos

IN_FLIGHT = 64
MEMORY_S = 15.0


def restart(cluster: Raftos, scan_interval_ms: int) -> None:
    cluster.cli("dev", "stop")
    cluster.set_variable("RAFTOS_SCAN_INTERVAL_MS", str(scan_interval_ms))
    cluster.start()
    os.sync()


def peak_mib(cluster: Raftos, scan_interval_ms: int) -> float:
    restart(cluster, scan_interval_ms)
    members = list(map(psutil.Process, cluster.pids()))
    deadline = time.monotonic() + MEMORY_S
    peak = 0
    while time.monotonic() < deadline:
        peak = max(peak, *(member.memory_info().rss for member in members))
        time.sleep(0.05)
    return peak / 2**20


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--keys", type=int, default=1_000_000)
    parser.add_argument("--seconds", type=float, default=8.0)
    parser.add_argument("--rounds", type=int, default=3, help="0 measures only memory")
    arguments = parse_when_idle(parser)
    print(HEAD)
    with tempfile.TemporaryDirectory() as name, closing(Raftos(Path(name) / "home")) as cluster:
        cluster.start()
        for keys in (arguments.keys // 10, arguments.keys):
            cluster.fill(keys)
            without = peak_mib(cluster, 0)
            with_check = peak_mib(cluster, 1000)
            print(line(Row(f"{keys:,} keys: memory added by the check", with_check - without, "MiB")))
        loads: dict[int, list[Load]] = {0: [], 1000: []}
        for _ in range(arguments.rounds):
            for interval_ms, found in loads.items():
                restart(cluster, interval_ms)
                found.append(cluster.load("put", IN_FLIGHT, arguments.seconds).check())
    if not arguments.rounds:
        return
    plain, checked = map(median_load, loads.values())
    print(line(Row("writes during a check", checked.ops_per_s, "/s", plain.ops_per_s, 0.9)))
    print(line(Row("p99 during a check", checked.p99_ms, "ms", plain.p99_ms, 1.5, at_most=True)))


if __name__ == "__main__":
    main()
