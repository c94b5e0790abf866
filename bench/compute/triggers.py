"""The log entries and CPU that idle triggers cost: `python -m bench.compute.triggers`."""

from __future__ import annotations

import argparse
import asyncio
import json
import tempfile
import time
from contextlib import closing
from pathlib import Path

import psutil

from bench.files.contents import client_of
from bench.harness.figures import parse_when_idle
from bench.harness.raftos_cluster import Raftos
from raftos.client.triggers import TriggerOptions

COUNT = 1_000
SOURCES: list[TriggerOptions] = [{"cron": "@yearly"}, {"event": "kv"}, {"alarm": "DOWN"}]


async def add_triggers(cluster: Raftos) -> None:
    async with client_of(cluster) as client:
        await asyncio.gather(
            *(client.triggers.add(f"idle-{n}", ["true"], **SOURCES[n % 3]) for n in range(COUNT))
        )


def idle_cost(cluster: Raftos, seconds: float) -> str:
    def applied() -> int:
        return max(
            int(node["applied_index"]) for node in json.loads(cluster.cli("status", "-o", "json"))["nodes"]
        )

    index = applied()
    members = [psutil.Process(pid) for pid in cluster.pids()]
    for member in members:
        member.cpu_percent()
    time.sleep(seconds)
    percent = sum(member.cpu_percent() for member in members)
    return f"{applied() - index} log entries in {seconds:g} s, {percent:.1f} % of a core for all members"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("seconds", type=float, nargs="?", default=15)
    seconds = parse_when_idle(parser).seconds
    with tempfile.TemporaryDirectory() as name, closing(Raftos(Path(name) / "home")) as cluster:
        cluster.start()
        print(f"no triggers: {idle_cost(cluster, seconds)}")
        asyncio.run(add_triggers(cluster))
        print(f"{COUNT:,} idle triggers: {idle_cost(cluster, seconds)} (target: 0 entries)")


if __name__ == "__main__":
    main()
