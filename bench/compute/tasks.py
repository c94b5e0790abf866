"""Benchmarks of task scheduling, with Dask distributed as the baseline: `tox -e bench -- --only tasks`."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import uvloop

from bench.claims import compare
from bench.files.contents import client_of
from bench.harness.figures import Row
from bench.harness.raftos_cluster import Raftos
from bench.harness.team import TEAM, TeamRaftos
from raftos import AsyncClient

DASK = Path(__file__).parents[1] / "peers" / "dask_tasks.py"
AGENTS = 10
"""As many as Dask has workers. The three members run none of a team's tasks."""
TASKS = 1_000
PEER_TASKS = 250
"""Tasks per Dask round. Fewer suffice, because its rate is steady from the start and much lower."""


@contextmanager
def dask() -> Iterator[subprocess.Popen[str]]:
    """Start the Dask baseline, which runs `echo` PEER_TASKS times for each line on its stdin."""
    command = [sys.executable, str(DASK), "--tasks", str(PEER_TASKS)]
    with subprocess.Popen(
        command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True,
        start_new_session=True,
    ) as process:  # fmt: skip
        assert process.stdout is not None
        assert process.stdin is not None
        if process.stdout.readline() != "ready\n":
            raise RuntimeError("Dask does not start; `pip install distributed`")
        yield process
        process.stdin.close()


async def tasks_per_s(client: AsyncClient) -> float:
    async with client:
        began_s = time.perf_counter()
        done = await client.tasks.wait(
            (await client.tasks.submit(["echo", "done"], count=TASKS, team=TEAM)).id
        )
        assert done.states == {"succeeded": TASKS}, done
        return TASKS / (time.perf_counter() - began_s)


def commands(cluster: TeamRaftos, rounds: int) -> Iterator[Row]:
    """Measure the rate of `echo` tasks on ten nodes, alternating with Dask's ten workers."""
    cluster.add_agents(AGENTS)
    uvloop.run(tasks_per_s(client_of(cluster)))  # Like Dask's workers, the agents are warm.
    ours: list[float] = []
    peers: list[float] = []
    with dask() as peer:
        assert peer.stdin is not None
        assert peer.stdout is not None
        for _ in range(rounds):
            ours.append(uvloop.run(tasks_per_s(client_of(cluster))))
            peer.stdin.write("go\n")
            peer.stdin.flush()
            peers.append(json.loads(peer.stdout.readline())["per_s"])
    yield compare("short tasks", ours, "/s", peers)


def simulated(cluster: Raftos, seconds: float) -> Iterator[Row]:
    """Measure scheduling latency, rescheduling and status commands with simulated nodes."""
    found = cluster.machines("latency", seconds)
    put = found["put"]
    assigned = found["assigned"]
    for part in ("p50_ms", "p99_ms"):
        yield Row(f"from submit to the machine, 300/s, against a put, {part[:3]}", assigned[part], "ms",
                  peer=put[part], wanted=10 if part == "p50_ms" else 5, at_most=True)  # fmt: skip
    lost = cluster.machines("lost", seconds)
    what = "from `down` of a machine until its last task runs elsewhere, against a put"
    yield Row(what, lost["ms"], "ms", put["p50_ms"], 500, at_most=True, note=f"{lost['tasks']} tasks")
    with cluster.simulated_nodes():
        for verb in ("status", "ps"):
            began_s = time.perf_counter()
            cluster.cli(verb)
            yield Row(f"`raftos {verb}` with 100 machines that answer nothing", time.perf_counter() - began_s,
                      "s", wanted=3, at_most=True)  # fmt: skip


@contextmanager
def half_of_the_cores() -> Iterator[None]:
    """Restrict this thread, and the processes that it starts, to half of its cores."""
    cores = sorted(os.sched_getaffinity(0))
    os.sched_setaffinity(0, cores[: max(1, len(cores) // 2)])
    try:
        yield
    finally:
        os.sched_setaffinity(0, cores)


def with_half_the_cpu(folder: Path, seconds: float) -> Row:
    """Measure scheduling latency with the members and the client on half of the cores."""
    with half_of_the_cores(), closing(Raftos(folder)) as cluster:
        cluster.start()
        found = cluster.machines("latency", seconds)
    return Row("from submit to the machine, 300/s, half of the cores, against a put, p50",
               found["assigned"]["p50_ms"], "ms", peer=found["put"]["p50_ms"], wanted=7,
               at_most=True)  # fmt: skip


def idle(cluster: Raftos, seconds: float) -> Iterator[Row]:
    write_ms = cluster.write_ms()
    found: dict[str, Any] = cluster.machines("idle", seconds, "--pid", str(cluster.pids()[0]))
    what = "the leader's CPU time per second with 1,000 idle machines, against one write"
    note = f"the log grew by {found['entries']} entries"
    yield Row(what, 10 * found["cpu_percent"], "ms", write_ms, 160, at_most=True, note=note)


def assignments_per_s(cluster: Raftos) -> float:
    """Measure the assignment rate with `raftos bench tasks --dry`, which starts its own cluster."""
    printed = cluster.cli("bench", "tasks", "--dry", "--tasks", "10000", "--nodes", "1000", "-o", "json")
    return float(json.loads(printed)["assigned_per_s"])


def placed(cluster: Raftos) -> Iterator[Row]:
    yield Row("tasks assigned, 10,000 to 1,000 simulated machines", assignments_per_s(cluster), "/s")


def measured(folders: Iterator[Path], rounds: int, seconds: float) -> Iterator[Row]:
    """Yield all task benchmark results, using a fresh cluster for each group."""
    with closing(TeamRaftos(next(folders))) as team:
        team.start()
        yield from commands(team, rounds)
    with closing(Raftos(next(folders))) as cluster:
        yield from placed(cluster)
        cluster.start()
        yield from simulated(cluster, seconds)
    yield with_half_the_cpu(next(folders), seconds)
    with closing(Raftos(next(folders))) as cluster:
        cluster.start()
        yield from idle(cluster, seconds)
