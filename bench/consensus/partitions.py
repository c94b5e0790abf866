"""What a partitioned minority costs clients: `python -m bench.consensus.partitions`."""

from __future__ import annotations

import argparse
import asyncio
import os
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from bench.harness.figures import HEAD, Row, line, median, parse_when_idle
from raftos import AsyncClient
from raftos.dev.place import DEFAULT, Place
from raftos.errors import Unavailable
from raftos.testing import Cluster

ROUNDS = 3
CALLS_S = 4.0
"""Longer than a failed member is set aside, so that a client which returns to it pays for that."""
CLIENTS = 30
CALL_INTERVAL_S = 0.5
CROWD_S = 10.0
BUSY_LOOPS = 6
"""They share one core with the members: on an idle machine, even a costly partition delays no call."""


def new_put_s(cluster: Cluster) -> float:
    """Time one `raftos kv put`. It lists the members itself, as a context would remember the last one."""
    endpoints = [f"--endpoint={each}" for each in cluster.endpoints]
    command = [str(Path(sys.executable).with_name("raftos")), "kv", "put", "a", "1", *endpoints]
    began_s = time.monotonic()
    subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
    return time.monotonic() - began_s


def later_put_ms(cluster: Cluster) -> float:
    """Return the mean time of one client's writes after its first."""
    with cluster.client() as client:
        client.kv.put("a", "1")
        count = 0
        began_s = time.monotonic()
        while time.monotonic() < began_s + CALLS_S:
            client.kv.put("a", "1")
            count += 1
        return 1000 * (time.monotonic() - began_s) / count


def elect(cluster: Cluster, name: str) -> None:
    """Wait until each member serves a read, and make `name` the leader."""
    for endpoint in cluster.endpoints:
        with cluster.client(endpoints=[endpoint], timeout_s=60) as client:
            client.kv.get("a", default=None)
    if cluster.leader() != name:
        with cluster.client() as client:
            client.leader.transfer(name)


def failover_rows() -> Iterator[Row]:
    healthy_ms = []
    partitioned_ms = []
    first_s = []
    with Cluster(5) as cluster:
        for _ in range(ROUNDS):
            elect(cluster, "n5")  # The first member that responds is then a follower in both states.
            healthy_ms.append(later_put_ms(cluster))
            cluster.partition(["n1", "n2"])
            first_s.append(new_put_s(cluster))
            partitioned_ms.append(later_put_ms(cluster))
            cluster.heal()
    what = "a new `kv put`, with the first two of five members cut off"
    yield Row(what, median(first_s), "s", wanted=3, at_most=True, note=f"slowest: {max(first_s):.2f} s")
    what = "later writes of one client in that state, against a healthy cluster"
    yield Row(what, median(partitioned_ms), "ms", median(healthy_ms), 1.2, at_most=True)


async def count_served_calls(endpoints: Sequence[str]) -> int:
    """Count the increments of many clients. Each call connects again, which a partition must classify."""
    until_s = time.monotonic() + CROWD_S

    async def call_repeatedly(endpoint: str) -> int:
        served = 0
        while time.monotonic() < until_s:
            next_call_s = time.monotonic() + CALL_INTERVAL_S
            with suppress(Unavailable):
                async with AsyncClient([endpoint]) as client:
                    await client.kv.increment("count")
                served += 1
            await asyncio.sleep(next_call_s - time.monotonic())
        return served

    callers = [call_repeatedly(endpoints[number % len(endpoints)]) for number in range(CLIENTS)]
    return sum(await asyncio.gather(*callers))


@contextmanager
def busy_core() -> Iterator[None]:
    """Make the event loops of the test cluster's members compete with busy loops for one core."""
    core = {max(os.sched_getaffinity(0))}
    with ExitStack() as stack:
        pids = [member.pid for member in Place(DEFAULT).current().members if member.pid]
        for _ in range(BUSY_LOOPS):
            # Each has its own session, like a member, because the kernel may share the CPU by session.
            loop = subprocess.Popen(
                ["/bin/sh", "-c", "while kill -0 $PPID; do :; done"], start_new_session=True
            )
            stack.enter_context(loop)
            stack.callback(loop.kill)
            pids.append(loop.pid)
        for pid in pids:
            os.sched_setaffinity(pid, core)
        yield


def crowd_row() -> Row:
    with Cluster(3) as cluster, busy_core():
        majority = cluster.endpoints[:2]
        elect(cluster, "n1")
        cluster.partition("n3")
        beside_partitioned = asyncio.run(count_served_calls(majority))
        cluster.crash("n3")
        cluster.heal()
        beside_crashed = asyncio.run(count_served_calls(majority))
    what = f"calls served beside a partitioned member, against a crashed one ({CLIENTS} clients)"
    return Row(what, beside_partitioned, "calls", beside_crashed, 0.9)


def rows() -> Iterator[Row]:
    yield crowd_row()
    yield from failover_rows()


def main() -> int:
    parse_when_idle(argparse.ArgumentParser(description=__doc__))
    print(HEAD)
    is_missed = False
    for row in rows():
        print(line(row), flush=True)
        is_missed |= not row.reached
    return int(is_missed)


if __name__ == "__main__":
    sys.exit(main())
