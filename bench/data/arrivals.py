"""Reads and writes that arrive at random, as in a web server: `tox -e bench -- --only arrivals`.

The reads share the client of the writes, or have their own. etcd gets one JSON POST for each request.
"""

from __future__ import annotations

import asyncio
import base64
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

import uvloop

from bench.claims import compare
from bench.consensus.distance import Call, Poster, median_ms, raftos_at
from bench.harness.client import VALUE
from bench.harness.distant_cluster import DistantRaftos
from bench.harness.etcd import Etcd
from bench.harness.figures import Rounds, Row
from raftos import AsyncClient

READS_PER_S = 300
WRITES_PER_S = 100
ADDED_SYNC_MS = {"fast": 0, "slow": 20}


def etcd_calls(poster: Poster) -> tuple[Call, Call]:
    value = base64.b64encode(VALUE).decode()

    def key(name: str) -> dict[str, str]:
        return {"key": base64.b64encode(name.encode()).decode()}

    return (
        lambda _: poster.post("/v3/kv/range", key("first")),
        lambda name: poster.post("/v3/kv/put", {**key(name), "value": value}),
    )


async def measure(ours: DistantRaftos, peer: Etcd, rounds: int, seconds: float) -> Rounds:
    leader = [ours.nodes()[0].endpoint]
    times = Rounds()
    async with (
        AsyncClient(leader, token=ours.secret) as writer,
        AsyncClient(leader, token=ours.secret) as reader,
    ):
        with closing(Poster(peer.endpoints[peer.leader()])) as poster:
            cases: dict[str, tuple[Call, Call]] = {
                "shared": (lambda _: writer.kv.get("first"), lambda name: writer.kv.put(name, VALUE)),
                "own": (lambda _: reader.kv.get("first"), lambda name: writer.kv.put(name, VALUE)),
                "etcd": etcd_calls(poster),
            }
            for number in range(rounds):
                for name, (read, write) in reversed(cases.items()) if number % 2 else cases.items():
                    read_ms, write_ms = await asyncio.gather(
                        median_ms(read, seconds, 2 * number, READS_PER_S),
                        median_ms(write, seconds, 2 * number + 1, WRITES_PER_S),
                    )
                    times.note(f"{name} read", read_ms)
                    times.note(f"{name} write", write_ms)
    return times


def rows(fresh: Callable[[], Path], rounds: int, seconds: float) -> Iterator[Row]:
    for syncs, added_ms in ADDED_SYNC_MS.items():
        with (
            raftos_at(fresh(), 0, added_ms) as (ours, network),
            closing(Etcd(fresh(), network=network)) as peer,
        ):
            peer.start()
            times = uvloop.run(measure(ours, peer, rounds, seconds))
        reads = times.all("shared read")
        yield compare(
            f"a read with {syncs} syncs, against a client of its own", reads, "ms", times.all("own read")
        )
        yield compare(f"a read with {syncs} syncs", reads, "ms", times.all("etcd read"))
        yield compare(f"a write with {syncs} syncs", times.all("shared write"), "ms", times.all("etcd write"))
