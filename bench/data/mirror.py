"""Benchmark of mirror lag: 1,000 keys are written to the leader at a fixed rate and mirrored on a follower.

    python -m bench.data.mirror --rate 1000 --seconds 10

Starts its own three-member cluster. Prints one JSON object with the write rate and the milliseconds from each
acknowledgement until the mirror has the value. Fails if the mirror differs from the store at the end.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import tempfile
import time
from pathlib import Path

import msgspec
import uvloop

from bench.harness.client import KEYS, key, load_of
from bench.harness.figures import Load, parse_when_idle
from bench.harness.raftos_cluster import Raftos
from raftos import AsyncClient

PADDING = "x" * 240


async def lag(leader: str, follower: str, token: str, rate: int, seconds: float) -> Load:
    shown_s: dict[str, float] = {}

    def note(_key: str, value: bytes | None) -> None:
        shown_s[(value or b"").decode()] = time.perf_counter()

    async with AsyncClient([leader], token=token) as writer, AsyncClient([follower], token=token) as reader:
        await asyncio.gather(*(writer.kv.put(key(number), "0") for number in range(KEYS)))
        async with reader.kv.mirror("key-", on_change=note) as mirror:

            async def write(number: int) -> float:
                """Write a key, and return the seconds from its acknowledgement until the mirror has it."""
                value = f"{number} {PADDING}"
                revision = (await writer.kv.put(key(number * 104729 % KEYS), value)).revision
                acknowledged_s = time.perf_counter()
                while mirror.revision < revision:  # noqa: ASYNC110 - it takes milliseconds
                    await asyncio.sleep(0.001)
                return max(0.0, shown_s.get(value, acknowledged_s) - acknowledged_s)

            began_s = time.perf_counter()
            writes = []
            for turn in range(int(rate * seconds)):
                await asyncio.sleep(began_s + turn / rate - time.perf_counter())
                writes.append(asyncio.create_task(write(turn)))
            lags_s = await asyncio.gather(*writes)
            elapsed_s = time.perf_counter() - began_s
            if mirror != {item.key: item.value async for item in writer.kv.list("key-")}:
                raise RuntimeError("the mirror differs from the store")
    return load_of(lags_s, elapsed_s)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--rate", type=int, default=1_000)
    parser.add_argument("--seconds", type=float, default=10.0)
    arguments = parse_when_idle(parser)
    with tempfile.TemporaryDirectory() as folder:
        cluster = Raftos(Path(folder) / "home")
        try:
            cluster.start()
            leader, follower, *_ = cluster.nodes()
            token = json.loads(cluster.cli("token", "show", "-o", "json"))["token"]
            measured = lag(leader.endpoint, follower.endpoint, token, arguments.rate, arguments.seconds)
            print(msgspec.json.encode(uvloop.run(measured)).decode(), flush=True)
        finally:
            cluster.cli("dev", "stop")


if __name__ == "__main__":
    main()
