"""Endurance test: after a long mixed load, every daemon and supervisor is back at its baseline.

    tox -e endurance                          all loads at full scale
    tox -e endurance -- --scale 0.1 files     a tenth of one load

All loads run at once on three members, in rounds. The baseline is taken after the first round, once the
cluster is idle. To add a load, write `run(cluster, count)` and list it in `LOADS`. It is called once per
round, asserts its own results, and closes its clients.
"""

import argparse
import math
import sys
import tempfile
import time
import traceback
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.cluster.harness.daemons import running_cluster
from tests.endurance import files, resources, services, sessions, tasks

LOADS = {
    # The function, and its number of operations at full scale.
    "tasks": (tasks.run, 20_000),
    "files": (files.run, 20_000),
    "watches": (sessions.watches, 2_000),
    "services": (services.run, 160),
    "locks": (sessions.locks, 1_000),
    "exec": (sessions.execs, 1_000),
}
ROUNDS = 10
SETTLE_S = 50
"""Longer than the 30 s after which a member drops an abandoned session or a stalled transfer."""


def run_round(cluster, names, scale):
    """Run one round of each load; one message for each load that failed."""
    with ThreadPoolExecutor(len(names)) as pool:
        futures = {
            name: pool.submit(run, cluster, math.ceil(total * scale / ROUNDS))
            for name, (run, total) in LOADS.items()
            if name in names
        }
    return [
        f"load {name}:\n{''.join(traceback.format_exception(error))}"
        for name, future in futures.items()
        if (error := future.exception())
    ]


def settle(cluster, processes, baseline=None):
    """Wait until the counts are stable and show no leak; the last counts, and the leaks that remain."""
    deadline, previous = time.monotonic() + SETTLE_S, None
    while True:
        counts = resources.measure(cluster, processes)
        leaks = resources.leaks(counts, baseline or counts)
        if (counts == previous and not leaks) or time.monotonic() > deadline:
            return counts, leaks
        previous = counts
        time.sleep(1)


def endure(cluster, names, scale):
    """Run the test on a started cluster; one message for each failure."""
    began_s, baseline, memory = time.monotonic(), None, []
    with cluster.client() as client:
        for member in cluster.members:  # A supervisor starts with its node's first task.
            tasks.run_one(client, member.name)
    processes = resources.find_processes(cluster)
    for number in range(1, ROUNDS + 1):
        if failures := run_round(cluster, names, scale):
            return failures + settle(cluster, processes, baseline)[1]
        memory.append(resources.memory_mib(processes))
        shown = ", ".join(f"{' '.join(key)} {mib:.0f}" for key, mib in memory[-1].items())
        print(f"round {number}/{ROUNDS}, {time.monotonic() - began_s:.0f} s, MiB: {shown}", flush=True)
        if baseline is None:
            baseline, leaks = settle(cluster, processes)
            if leaks:
                return leaks
    counts, leaks = settle(cluster, processes, baseline)
    for key in sorted(counts):
        print(f"{' '.join(key):<42}{baseline[key]:>5} -> {counts[key]}")
    return leaks + resources.memory_leaks(memory)


def main():
    parser = argparse.ArgumentParser(prog="tox -e endurance --", description=__doc__.splitlines()[0])
    parser.add_argument("loads", nargs="*", metavar="LOAD", help=f"{', '.join(LOADS)}; default: all")
    parser.add_argument("--scale", type=float, default=1.0, help="multiplies the number of operations")
    arguments = parser.parse_args()
    if unknown := set(arguments.loads) - LOADS.keys():
        parser.error(f"unknown load: {', '.join(sorted(unknown))}")
    if not 0 < arguments.scale < math.inf:
        parser.error("--scale must be a positive number")
    with (
        tempfile.TemporaryDirectory(prefix="raftos-endurance-") as folder,
        running_cluster(Path(folder), 3) as cluster,
    ):
        cluster.start()
        failures = endure(cluster, arguments.loads or list(LOADS), arguments.scale)
        for failure in failures:
            print(f"FAILED {failure}")
    print(f"endurance: {'failed' if failures else 'passed'}")
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
