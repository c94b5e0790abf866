"""Compares raftos with etcd when members are apart and disks are slow: `tox -e bench -- --only distance`.

Requests arrive at random times, as from many independent programs, and do not wait for each other. Both
clusters get one JSON POST per request, except in the rows that name the SDK. Transfers have no counterpart in
etcd, so they are compared with the same cluster behind a proxy without delay.
"""

from __future__ import annotations

import asyncio
import base64
import json
import random
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from pathlib import Path
from urllib.parse import urlsplit

from bench.files.contents import make_random_file, timed, wait_clean
from bench.harness.client import VALUE, key
from bench.harness.distant_cluster import DistantRaftos
from bench.harness.etcd import Etcd
from bench.harness.figures import Rounds, Row, median
from bench.harness.network import NEAR, Network
from raftos import AsyncClient

ARRIVALS_PER_S = 200
FAR_MS = 20
NEAR_MS = 2
SLOW_SYNC_MS = 5
IN_FLIGHT = 256
LARGE_VALUE_BYTES = 100_000

Call = Callable[[str], Awaitable[object]]


class Poster:
    """A minimal HTTP client with one keep-alive connection for each request in flight."""

    def __init__(self, endpoint: str, token: str = "") -> None:
        self._port = urlsplit(endpoint).port
        self._headers = f"Host: {NEAR}:{self._port}\r\nContent-Type: application/json\r\n"
        self._headers += f"Authorization: Bearer {token}\r\n" if token else ""
        self._idle: list[tuple[asyncio.StreamReader, asyncio.StreamWriter]] = []

    async def post(self, path: str, body: dict[str, str]) -> None:
        reader, writer = self._idle.pop() if self._idle else await asyncio.open_connection(NEAR, self._port)
        data = json.dumps(body)
        writer.write(
            f"POST {path} HTTP/1.1\r\n{self._headers}Content-Length: {len(data)}\r\n\r\n{data}".encode()
        )
        head = (await reader.readuntil(b"\r\n\r\n")).lower()
        response = await reader.readexactly(int(head.partition(b"content-length:")[2].split()[0]))
        self._idle.append((reader, writer))
        if head.split()[1] != b"200":
            raise RuntimeError(f"POST {path} failed: {response!r}")

    def close(self) -> None:
        for _, writer in self._idle:
            writer.close()


def _base64(data: bytes) -> str:
    return base64.b64encode(data).decode()


async def median_ms(call: Call, seconds: float, seed: int, per_s: int = ARRIVALS_PER_S) -> float:
    """Return the median latency of calls that arrive at random times. The seed fixes those times."""

    async def timed_call(number: int) -> float:
        began_s = time.perf_counter()
        await call(key(number))
        return (time.perf_counter() - began_s) * 1000

    calls = []
    arrivals = random.Random(seed)
    due_s = time.perf_counter()
    for number in range(int(per_s * seconds)):
        calls.append(asyncio.create_task(timed_call(number)))
        due_s += arrivals.expovariate(per_s)
        await asyncio.sleep(max(0.0, due_s - time.perf_counter()))
    return median(await asyncio.gather(*calls))


async def latencies(ours: DistantRaftos, peer: Etcd, rounds: int, seconds: float, *, reads: bool) -> Rounds:
    """Measure each kind of call in turns."""
    value = _base64(VALUE)
    found = Rounds()
    their_leader = peer.leader()
    with ExitStack() as stack:
        leader, follower = (
            stack.enter_context(closing(Poster(node.endpoint, ours.secret))) for node in ours.nodes()[:2]
        )
        etcd_leader, etcd_follower = (
            stack.enter_context(closing(Poster(peer.endpoints[at])))
            for at in (their_leader, their_leader - 1)
        )

        def put(to: Poster, name: str) -> Awaitable[None]:
            return to.post("/v1/kv/put", {"key": name, "value": value})

        def etcd_put(to: Poster, name: str) -> Awaitable[None]:
            return to.post("/v3/kv/put", {"key": _base64(name.encode()), "value": value})

        async with AsyncClient([ours.nodes()[0].endpoint], token=ours.secret) as client:
            calls: dict[str, Call] = {
                "SDK": lambda name: client.kv.put(name, VALUE),
                "etcd leader": partial(etcd_put, etcd_leader),
                "leader": partial(put, leader),
                "etcd follower": partial(etcd_put, etcd_follower),
                "follower": partial(put, follower),
            }
            if reads:
                calls["SDK read"] = client.kv.get
                calls["etcd read"] = lambda name: etcd_leader.post(
                    "/v3/kv/range", {"key": _base64(name.encode())}
                )
            for number in range(rounds):
                for name, call in calls.items() if number % 2 == 0 else reversed(calls.items()):
                    found.note(name, await median_ms(call, seconds, number))
    return found


@contextmanager
def raftos_at(folder: Path, round_trip_ms: int, sync_ms: int = 0) -> Iterator[tuple[DistantRaftos, Network]]:
    with (
        closing(Network(folder.parent, round_trip_ms, sync_ms)) as network,
        closing(DistantRaftos(folder, network)) as ours,
    ):
        ours.start()
        yield ours, network


def keys(fresh: Callable[[], Path], rounds: int, seconds: float) -> Iterator[Row]:
    """Measure the latency of writes in three settings, and reads and throughput in the most distant one."""
    for round_trip_ms, sync_ms, wanted in (
        (FAR_MS, 0, 1.3),
        (NEAR_MS, 0, 1.8),
        (NEAR_MS, SLOW_SYNC_MS, None),
    ):
        is_far = round_trip_ms == FAR_MS
        where = f"{round_trip_ms} ms apart" + (f", syncs {sync_ms} ms slower" if sync_ms else "")
        with (
            raftos_at(fresh(), round_trip_ms, sync_ms) as (ours, network),
            closing(Etcd(fresh(), network=network)) as peer,
        ):
            peer.start()
            found = asyncio.run(latencies(ours, peer, rounds, seconds, reads=is_far))
            for _ in range(rounds * is_far):
                found.note("rate", ours.load("put", IN_FLIGHT, seconds).check().ops_per_s)
                found.note("etcd rate", peer.load("put", IN_FLIGHT, seconds).check().ops_per_s)
        for what, name, theirs in (
            ("SDK write", "SDK", "etcd leader"),
            ("POST to the leader", "leader", "etcd leader"),
            ("POST to a follower", "follower", "etcd follower"),
            *[("SDK linearizable read", "SDK read", "etcd read")] * is_far,
        ):
            yield Row(
                f"{where}: {what}, p50", found[name], "ms", peer=found[theirs], wanted=wanted, at_most=True
            )
        if is_far:
            yield Row(f"{where}: SDK writes, {IN_FLIGHT} in flight", found["rate"], "/s",
                      peer=found["etcd rate"], wanted=1.0)  # fmt: skip


def transfer_rates(folder: Path, source: Path, round_trip_ms: int) -> dict[str, float]:
    """Return the MB/s of an upload and a download by a distant client, and of a snapshot transfer."""
    size_bytes = source.stat().st_size
    back = source.with_name("back")
    with raftos_at(folder, round_trip_ms) as (ours, _):
        leader, follower, _ = ours.nodes()
        distant = ("--endpoint", ours.distant_endpoints[leader.number - 1])
        put_s = timed(lambda: ours.cli("fs", "put", str(source), "/file", *distant))
        wait_clean(ours)
        get_s = timed(lambda: ours.cli("fs", "get", "/file", str(back), *distant))
        back.unlink()
        ours.kill(follower.number)
        ours.fill_large(max(size_bytes // 4, 200_000_000) // LARGE_VALUE_BYTES, LARGE_VALUE_BYTES)
        ours.logged(leader.number, "made a snapshot")
        time.sleep(5)  # The leader finishes any further snapshot, and compacts its log.
        ours.spawn(follower.number)
        began = ours.logged(follower.number, "fetching a snapshot")
        ended = ours.logged(follower.number, "fetched a snapshot")
    megabytes = size_bytes / 1e6
    return {
        f"`fs put` of {megabytes:,.0f} MB": megabytes / put_s,
        f"`fs get` of {megabytes:,.0f} MB": megabytes / get_s,
        "snapshot transfer": ended.size_bytes / 1e6 / (ended.at_s - began.at_s),
    }


def transfers(fresh: Callable[[], Path], size_bytes: int) -> Iterator[Row]:
    """Measure one large file and one snapshot, with and without distance."""
    (root := fresh()).mkdir(parents=True)
    source = make_random_file(root / "source", size_bytes)
    near, far = (transfer_rates(fresh(), source, round_trip_ms) for round_trip_ms in (0, FAR_MS))
    for what, rate in far.items():
        yield Row(f"{FAR_MS} ms apart, against no delay: {what}", rate, "MB/s", peer=near[what])
