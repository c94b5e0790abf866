"""How soon another member may stop after a restart: `python -m bench.files.restart_check`."""

from __future__ import annotations

import argparse
import asyncio
import os
import tempfile
import time
from contextlib import closing, suppress
from pathlib import Path

from bench.files.contents import put_many
from bench.harness.figures import median, parse_when_idle
from bench.harness.raftos_cluster import Node, Raftos
from raftos.client import AsyncClient
from raftos.errors import Unavailable

BATCH = 10_000
POLL_S = 0.1
LIMIT_S = 300
MAX_RATIO = 5.0


async def restart(cluster: Raftos, member: Node) -> tuple[float, float]:
    """The seconds from a killed member's start until it serves a key, and until the check passes."""
    cluster.cli("dev", "kill", str(member.number))
    began_s = time.monotonic()
    command = ("dev", "restart", str(member.number), "--timeout", str(LIMIT_S))
    starting = asyncio.create_task(asyncio.to_thread(cluster.cli, *command))
    async with AsyncClient([member.endpoint], timeout_s=POLL_S) as client, asyncio.timeout(LIMIT_S):
        while True:
            with suppress(Unavailable):
                await client.kv.get("first")
                break
    serves_s = time.monotonic() - began_s
    async with AsyncClient([member.endpoint]) as client, asyncio.timeout(LIMIT_S):
        while (await client.status()).blockers:  # noqa: ASYNC110 - as an operator's script does
            await asyncio.sleep(POLL_S)
    passes_s = time.monotonic() - began_s
    await starting
    return serves_s, passes_s


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--chunks", type=int, default=100_000)
    arguments = parse_when_idle(parser)
    with tempfile.TemporaryDirectory() as name, closing(Raftos(Path(name, "home"))) as cluster:
        cluster.start()
        os.environ["RAFTOS_HOME"] = str(Path(name, "home"))
        for start in range(0, arguments.chunks, BATCH):
            files = {f"/{start}/{number}": os.urandom(200) for number in range(BATCH)}
            asyncio.run(put_many(cluster, files))
        cluster.settle()
        times = [asyncio.run(restart(cluster, member)) for member in cluster.nodes()]
    for serves_s, passes_s in times:
        print(f"serves a key after {serves_s:.1f} s, passes the check after {passes_s:.1f} s")
    ratio = median([passes_s / serves_s for serves_s, passes_s in times])
    print(f"{ratio:.1f} x (target {MAX_RATIO:g})")
    raise SystemExit(ratio > MAX_RATIO)


if __name__ == "__main__":
    main()
