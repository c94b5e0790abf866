"""The Dask distributed baseline: runs `echo` on ten local workers with two threads each, over TLS.

    python bench/peers/dask_tasks.py --tasks 1000

Prints `ready`, then runs one round for each line on stdin and prints its rate as JSON. It is idle between
rounds, while raftos is measured.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import time

from distributed import Client, LocalCluster

WORKERS = 10
THREADS = 2


def run_task(_number: int) -> int:
    return subprocess.run(["echo", "done"], capture_output=True, check=False).returncode


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--tasks", type=int, default=1_000)
    tasks = parser.parse_args().tasks
    cluster = LocalCluster(
        n_workers=WORKERS, threads_per_worker=THREADS, dashboard_address=None, security=True
    )
    client = Client(cluster)
    client.gather(client.map(run_task, range(WORKERS * 10), pure=False))
    print("ready", flush=True)
    for _ in sys.stdin:
        began_s = time.perf_counter()
        codes = client.gather(client.map(run_task, range(tasks), pure=False))
        took_s = time.perf_counter() - began_s
        print(json.dumps({"per_s": tasks / took_s, "failures": sum(map(bool, codes))}), flush=True)
    # A clean shutdown of the workers takes seconds, and they have no state to save.
    os.killpg(os.getpgid(0), 9)


if __name__ == "__main__":
    main()
