"""Restoring deleted files as of a time, against deleting them: `python -m bench.files.undo`."""

from __future__ import annotations

import argparse
import asyncio
import os
import tempfile
import time
from contextlib import closing
from pathlib import Path
from typing import NamedTuple

import psutil

from bench.files.contents import client_of
from bench.harness.figures import parse_when_idle
from bench.harness.raftos_cluster import Raftos
from raftos.client import AsyncClient

BATCH = 1_000
FILE_BYTES = 200
LARGE_BYTES = 64 << 20
"""One file is this large, so that transferred contents would stand out from the log's traffic."""
GROWTH = 10
MAX_DELETE_RATIO = 2.0
MAX_GROWTH_RATIO = 12.0


class Figures(NamedTuple):
    delete_s: float
    restore_s: float
    traffic_bytes: int
    elections: int


async def store(client: AsyncClient, paths: list[str]) -> None:
    await client.files.put(paths[0], os.urandom(LARGE_BYTES))
    for start in range(1, len(paths), BATCH):
        await client.files.put_many((path, os.urandom(FILE_BYTES)) for path in paths[start : start + BATCH])


def loopback_bytes() -> int:
    return psutil.net_io_counters(pernic=True)["lo"].bytes_sent


async def measure(cluster: Raftos, count: int, deletes_in_flight: int) -> Figures:
    folder = f"/{count}"
    paths = [f"{folder}/{number // 100}/{number}" for number in range(count)]
    async with client_of(cluster) as client:
        await store(client, paths)
        stored = await client.files.du(folder)
        await asyncio.sleep(2)
        at_ms = int(time.time() * 1000) - 1000

        began_s = time.monotonic()
        for start in range(0, count, deletes_in_flight):
            await asyncio.gather(*map(client.files.rm, paths[start : start + deletes_in_flight]))
        delete_s = time.monotonic() - began_s

        await asyncio.to_thread(cluster.settle)
        term = (await client.status()).term
        sent_bytes = loopback_bytes()
        began_s = time.monotonic()
        await client.files.restore_at(folder, at_ms)
        restore_s = time.monotonic() - began_s
        await asyncio.to_thread(cluster.settle)
        if await client.files.du(folder) != stored:
            raise SystemExit("the restore is incomplete")
        figures = Figures(
            delete_s, restore_s, loopback_bytes() - sent_bytes, (await client.status()).term - term
        )
    print(
        f"{count:,} files of {stored.size_bytes / 1e6:.0f} MB: deleted in {delete_s:.2f} s "
        f"({deletes_in_flight} at a time), restored in {restore_s:.2f} s with "
        f"{figures.traffic_bytes / 1e6:.1f} MB of traffic and {figures.elections} elections"
    )
    return figures


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--files", type=int, default=10_000, help="the smaller of the two sizes")
    arguments = parse_when_idle(parser)
    with tempfile.TemporaryDirectory() as name, closing(Raftos(Path(name, "home"))) as cluster:
        cluster.start()
        small = asyncio.run(measure(cluster, arguments.files, 1))
        large = asyncio.run(measure(cluster, arguments.files * GROWTH, BATCH))
    delete_ratio = small.restore_s / small.delete_s
    growth_ratio = large.restore_s / small.restore_s
    print(f"a restore takes {delete_ratio:.2f} x the time of the deletions (target {MAX_DELETE_RATIO:g})")
    print(f"{GROWTH} times the files take {growth_ratio:.1f} x as long (target {MAX_GROWTH_RATIO:g})")
    is_fast = delete_ratio <= MAX_DELETE_RATIO and growth_ratio <= MAX_GROWTH_RATIO
    is_quiet = small.traffic_bytes < LARGE_BYTES / 2 and small.elections == large.elections == 0
    raise SystemExit(not (is_fast and is_quiet))


if __name__ == "__main__":
    main()
