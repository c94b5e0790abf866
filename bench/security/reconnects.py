"""Watches that reconnect over TLS when the leader dies: `python -m bench.security.reconnects`.

Each watch has its own client. The members get a share of a core, which needs root.
Exits 1 after a second election, or if a task of a surviving member is killed.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import signal
import sys
import tempfile
import time
from collections import Counter
from contextlib import ExitStack, closing
from pathlib import Path

import uvloop

from bench.envelope.stage import TIMEOUT_S, until
from bench.harness.cpu_limit import cpu_limit
from bench.harness.figures import parse_when_idle
from bench.harness.raftos_cluster import Node, Raftos
from raftos import AsyncClient

LEASE_S = 6


async def measure(nodes: list[Node], token: str, watches: int) -> bool:
    endpoints, seen = [node.endpoint for node in nodes], Counter[str]()

    async def watch(since: int) -> None:
        async with AsyncClient(endpoints, token=token, timeout_s=TIMEOUT_S) as client:
            async for change in client.kv.watch("news/", prefix=True, since=since):
                seen[change.key] += 1

    async def deliver(key: str) -> float:
        async def has_reached_all() -> bool:
            return seen[key] == watches

        began_s = time.monotonic()
        await admin.kv.put(key, "x")
        await until(has_reached_all)
        return time.monotonic() - began_s

    async with (
        AsyncClient(endpoints, token=token, timeout_s=TIMEOUT_S) as admin,
        asyncio.TaskGroup() as group,
    ):
        tasks = [await admin.tasks.submit(["sleep", "600"], where={"node": node.name}) for node in nodes[1:]]
        await asyncio.sleep(LEASE_S)
        term, since = (await admin.status()).term, (await admin.kv.page("news/")).revision
        watchers = [group.create_task(watch(since)) for _ in range(watches)]
        opened_s = await deliver("news/before")
        os.kill(nodes[0].pid, signal.SIGKILL)
        resumed_s = await deliver("news/after")
        await asyncio.sleep(LEASE_S)
        elections = (await admin.status()).term - term
        shown = [await admin.tasks.show(task.id) for task in tasks]
        for watcher in watchers:
            watcher.cancel()
    killed = sum((task.state, task.attempt) != ("running", 1) for task in shown)
    print(f"opened in {opened_s:.1f} s; resumed in {resumed_s:.1f} s, {resumed_s / opened_s:.2f} x")
    print(f"elections {elections}; tasks killed {killed}")
    return elections == 1 and not killed


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--watches", type=int, default=500)
    parser.add_argument("--cores", type=float, default=0.25, help="the CPU limit of each member")
    arguments = parse_when_idle(parser)
    with ExitStack() as stack:
        home = Path(stack.enter_context(tempfile.TemporaryDirectory()), "home")
        os.environ["RAFTOS_HOME"] = str(home)
        cluster = stack.enter_context(closing(Raftos(home)))
        cluster.start("--tls")
        nodes, token = cluster.nodes(), cluster.cli("token", "show").strip()
        for node in nodes:
            stack.enter_context(cpu_limit(node.pid, arguments.cores))
        return int(not uvloop.run(measure(nodes, token, arguments.watches)))


if __name__ == "__main__":
    sys.exit(main())
