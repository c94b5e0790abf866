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
from bench.harness.raftos_cluster import Raftos
from raftos.client import Client
from raftos.errors import Unavailable

BATCH, POLL_S, LIMIT_S = 10_000, 0.05, 300.0
MAX_RATIO = 5.0


def restart(cluster: Raftos, number: int) -> tuple[float, float]:
    """The seconds from a killed member's start until it serves a key, and until the check passes."""
    endpoint = cluster.nodes()[number].endpoint
    cluster.cli("dev", "kill", str(number + 1))
    began_s = time.monotonic()
    with Client([endpoint], timeout_s=LIMIT_S) as client:

        async def serve() -> float:
            await asyncio.to_thread(client.kv.get, "key")
            return time.monotonic() - began_s

        async def both() -> float:
            command = asyncio.to_thread(cluster.cli, "dev", "restart", str(number + 1), "--timeout", "300")
            return (await asyncio.gather(serve(), command))[0]

        serves_s = asyncio.run(both())
        while time.monotonic() < began_s + LIMIT_S:
            with suppress(Unavailable):
                if not client.status().blockers:
                    break
            time.sleep(POLL_S)
    return serves_s, time.monotonic() - began_s


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--chunks", type=int, default=100_000)
    arguments = parse_when_idle(parser)
    with tempfile.TemporaryDirectory() as name, closing(Raftos(Path(name))) as cluster:
        cluster.start()
        os.environ["RAFTOS_HOME"] = name
        cluster.cli("kv", "put", "key", "1")
        for start in range(0, arguments.chunks, BATCH):
            files = {f"/{start}/{number}": os.urandom(200) for number in range(BATCH)}
            asyncio.run(put_many(cluster, files))
        cluster.settle()
        times = [restart(cluster, number) for number in range(3)]
    for serves_s, passes_s in times:
        print(f"serves a key after {serves_s:.1f} s, passes the check after {passes_s:.1f} s")
    ratio = median([passes_s / serves_s for serves_s, passes_s in times])
    print(f"{ratio:.1f} x (target {MAX_RATIO:g})")
    raise SystemExit(ratio > MAX_RATIO)


if __name__ == "__main__":
    main()
