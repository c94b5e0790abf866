"""Keystroke echo through an agent, and the CPU limit of a session: `python -m bench.compute.sessions`."""

from __future__ import annotations

import argparse
import asyncio
import re
import statistics
import tempfile
import time
from contextlib import closing
from pathlib import Path

import psutil

from bench.files.contents import client_of
from bench.harness.figures import parse_when_idle
from bench.harness.raftos_cluster import Raftos
from raftos.client.sessions.streams import AsyncSessionStream


async def exchange(terminal: AsyncSessionStream, keys: bytes, pattern: bytes) -> re.Match[bytes]:
    typing = asyncio.create_task(terminal.write(keys))
    screen = b""
    async with asyncio.timeout(30):
        while not (found := re.search(pattern, screen)):
            screen += await terminal.read()
    await typing
    return found


async def measure_echo(terminal: AsyncSessionStream, seconds: float) -> None:
    await exchange(terminal, b"echo ready$$; cat\n", rb"ready\d")
    times_ms = []
    deadline = time.monotonic() + seconds
    while (start := time.monotonic()) < deadline:
        await exchange(terminal, b"%", b"%")
        times_ms.append((time.monotonic() - start) * 1000)
        await asyncio.sleep(0.1)
    print(f"echo of {len(times_ms)} keys: p50 {statistics.median(times_ms):.0f} ms (target: 50)")
    await terminal.write(b"\n\x04")


async def measure_cpu(terminal: AsyncSessionStream, seconds: float) -> None:
    started = await exchange(
        terminal, b"for _ in 1 2 3 4; do yes >/dev/null & done; echo pid=$$.\n", rb"pid=(\d+)\."
    )
    loops = psutil.Process(int(started[1])).children()
    for loop in loops:
        loop.cpu_percent()
    await asyncio.sleep(seconds)
    cores = sum(loop.cpu_percent() for loop in loops) / 100
    print(f"{len(loops)} busy loops in a one-core session: {cores:.2f} cores (target: 1.05)")


async def measure(cluster: Raftos, seconds: float) -> None:
    async with client_of(cluster) as client:
        cluster.cli("dev", "add", "--agent")
        [agent] = [node.name for node in await client.machines.list() if not node.endpoint]
        session = await client.sessions.open(where={"node": agent}, env={"SHELL": "/bin/sh"})
        async with await client.sessions.attach(session.id) as terminal:
            await measure_echo(terminal, seconds)
            await measure_cpu(terminal, seconds)
        await client.sessions.close(session.id)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("seconds", type=float, nargs="?", default=10)
    seconds = parse_when_idle(parser).seconds
    with tempfile.TemporaryDirectory() as name, closing(Raftos(Path(name) / "home")) as cluster:
        cluster.start()
        asyncio.run(measure(cluster, seconds))


if __name__ == "__main__":
    main()
