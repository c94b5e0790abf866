"""How often the TERM handler of a program with a process pool runs, as a job and as a plain task."""

from __future__ import annotations

import argparse
import tempfile
import time
from pathlib import Path

from bench.harness.figures import parse_when_idle
from raftos.client import Client
from raftos.testing import Cluster

PROGRAM = """
import multiprocessing, os, signal, time

def save(*_):
    if os.getpid() == main_pid:
        os.write(1, b"handled")
    os._exit(1)

main_pid = os.getpid()
pool = multiprocessing.get_context("fork").Pool(2)
signal.signal(signal.SIGTERM, save)
os.write(1, b"ready")
while True:
    pool.map(time.sleep, [0.5, 0.5])
"""
START_S = 60


def runs_handler(client: Client, task: str) -> bool:
    """Cancel a task once it is ready, and return whether its handler ran."""

    def output() -> bytes:
        return b"".join(each.data for each in client.tasks.logs(task))

    deadline_s = time.monotonic() + START_S
    while b"ready" not in output():
        if time.monotonic() > deadline_s:
            raise TimeoutError(f"task {task} did not start")
        time.sleep(0.2)
    client.tasks.cancel(task)
    client.tasks.wait(task)
    return b"handled" in output()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("rounds", type=int, nargs="?", default=24)
    rounds = parse_when_idle(parser).rounds
    with tempfile.TemporaryDirectory() as directory, Cluster(1) as cluster:
        client = cluster.client()
        script = Path(directory, "pool.py")
        script.write_text(PROGRAM)
        in_tasks = 0
        in_jobs = 0
        for _ in range(rounds):
            in_tasks += runs_handler(
                client, client.tasks.submit(["python3", "-c", PROGRAM], stop_timeout_s=2).id
            )
            in_jobs += runs_handler(client, client.jobs.submit(script, stop_timeout_s=2).id)
    print(f"handlers that ran, of {rounds}: {in_jobs} in jobs, {in_tasks} in plain tasks (target: the same)")


if __name__ == "__main__":
    main()
