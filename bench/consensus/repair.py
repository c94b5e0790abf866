"""The cost of verified snapshots and of repairs: `python -m bench.consensus.repair PYTHON`.

PYTHON has a version of raftos that does not verify snapshots. Both clusters get the same writes, in turns.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import tempfile
import time
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import psutil

from bench.harness.figures import HEAD, Row, line, median, parse_when_idle
from bench.harness.raftos_cluster import Raftos
from raftos import AsyncClient
from raftos.dev.cluster import DevCluster
from raftos.dev.startup import has_caught_up
from raftos_cli.dev import faults

KEYS = 20_000
IN_FLIGHT = 64
ROUNDS = 10
REPEATS = 3


async def write(cluster: Raftos, count: int, size_bytes: int) -> float:
    """Return the seconds that the writes take."""
    numbers = iter(range(count))
    async with AsyncClient(
        [cluster.nodes()[0].endpoint], token=cluster.cli("token", "show").strip()
    ) as client:

        async def work() -> None:
            for number in numbers:
                await client.kv.put(f"key/{number % KEYS}", os.urandom(size_bytes))

        began_s = time.monotonic()
        await asyncio.gather(*(work() for _ in range(IN_FLIGHT)))
        elapsed_s = time.monotonic() - began_s
    # A snapshot in progress counts as well, and must not slow the other cluster down.
    while psutil.cpu_percent(interval=0.1) > 25 and time.monotonic() - began_s < faults.RECOVERY_TIMEOUT_S:
        elapsed_s += 0.1
    return elapsed_s


def wait_caught_up(directory: Path, number: int) -> None:
    dev = DevCluster.open(directory)
    deadline = time.monotonic() + faults.REPAIR_TIMEOUT_S
    while not has_caught_up(dev, dev.member(number)):
        if time.monotonic() > deadline:
            raise TimeoutError(f"member {number} did not catch up")
        time.sleep(0.05)


def join_s(cluster: Raftos) -> float:
    began_s = time.monotonic()
    cluster.cli("dev", "add")
    elapsed_s = time.monotonic() - began_s
    cluster.cli("dev", "remove", "4", "--yes", "--purge")
    return elapsed_s


def repair_s(cluster: Raftos, directory: Path, number: int, damage: Callable[[Path], None]) -> float:
    cluster.cli("dev", "kill", str(number))
    cluster.cli("kv", "put", "first", "1")
    damage(directory / f"n{number}/data")
    began_s = time.monotonic()
    cluster.cli("dev", "restart", str(number))
    wait_caught_up(directory, number)
    return time.monotonic() - began_s


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("python")
    parser.add_argument("--value-bytes", type=int, default=1_024)
    given = parse_when_idle(parser)
    with (
        tempfile.TemporaryDirectory() as name,
        closing(Raftos(Path(name, "old"), given.python)) as old,
        closing(Raftos(Path(name, "new"))) as new,
    ):
        spent_s = {old: 0.0, new: 0.0}
        directory = Path(name, "new/dev/data")
        for cluster in spent_s:
            cluster.start()
        for number in range(ROUNDS):
            for cluster in (old, new) if number % 2 else (new, old):
                spent_s[cluster] += asyncio.run(write(cluster, KEYS, given.value_bytes))
        made = (directory / "n1/member.log").read_text().count("made a snapshot")
        ours, peer = (ROUNDS * KEYS / spent_s[each] for each in (new, old))
        print(HEAD, line(Row(f"writes, with {made} snapshots", ours, "/s", peer, 0.9)), sep="\n", flush=True)
        joined_s = median([join_s(new) for _ in range(REPEATS)])
        for what, damage in (("a rebuild", faults.zero_first_page), ("a rejoin", faults.flip_journal_bit)):
            took_s = median([repair_s(new, directory, number + 1, damage) for number in range(REPEATS)])
            print(line(Row(f"{what}, against a join", took_s, "s", joined_s, 2.0, at_most=True)), flush=True)


if __name__ == "__main__":
    main()
