"""A process that makes one blocking call at a time. It runs with any release's SDK.

Each line of input is an `Order` as JSON. It answers with a line that lists the time of each call, in ms.
"""

import asyncio
import json
import os
import random
import ssl
import sys
import time
from collections.abc import Callable
from functools import cache, partial
from itertools import pairwise
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple

import raftos

KEY = f"lab/key-{os.getpid()}"
"""Under the prefix of the team in `team.py`, as is the queue."""
VALUE = b"x" * 100
QUEUE = "lab/items"
STREAM = "items"


class Order(NamedTuple):
    kind: str
    address: str
    until_s: float
    pause_s: float
    """The mean of a random pause between calls."""


@cache
def client_at(address: str) -> raftos.Client:
    return raftos.Client([address])


@cache
def call_for(kind: str, address: str) -> Callable[[], object]:
    if kind == "put":
        return partial(client_at(address).kv.put, KEY, VALUE)
    if kind == "get":
        return partial(client_at(address).kv.get, KEY)
    import grpc

    # The messages are encoded once, which is a little cheaper than a client library.
    trust = grpc.ssl_channel_credentials(Path(os.environ["BENCH_ETCD_CERTIFICATE"]).read_bytes())
    channel = grpc.secure_channel(address.removeprefix("https://"), trust, [("grpc.enable_http_proxy", 0)])
    login = (("token", os.environ["BENCH_ETCD_TOKEN"]),)
    key_field = bytes([0x0A, len(KEY) + 1]) + f"/{KEY}".encode()
    value_field = bytes([0x12, len(VALUE)]) + VALUE
    if kind == "etcd put":
        return partial(channel.unary_unary("/etcdserverpb.KV/Put"), key_field + value_field, metadata=login)
    return partial(channel.unary_unary("/etcdserverpb.KV/Range"), key_field, metadata=login)


def time_calls(order: Order) -> list[float]:
    call = call_for(order.kind, order.address)
    times_ms: list[float] = []
    while not times_ms or time.time() < order.until_s:
        if order.pause_s:
            time.sleep(random.expovariate(1 / order.pause_s))
        began_s = time.perf_counter()
        call()
        times_ms.append(1000 * (time.perf_counter() - began_s))
    return times_ms


@cache
def queue_at(address: str) -> Any:
    return client_at(address).replicated.open(QUEUE, raftos.WorkQueueV2)


def consume(order: Order) -> list[float]:
    moments_s = [time.perf_counter()]
    client_at(order.address).replicated.consume(
        queue_at(order.address),
        lambda _: moments_s.append(time.perf_counter()),
        stop=SimpleNamespace(is_set=lambda: time.time() >= order.until_s),
    )
    return intervals_ms(moments_s)


async def consume_jetstream(order: Order) -> list[float]:
    import nats

    moments_s = [time.perf_counter()]
    tls = ssl._create_unverified_context()  # noqa: S323, SLF001 - the benchmark's own servers
    async with await nats.connect(order.address, tls=tls) as connection:
        source = await connection.jetstream().pull_subscribe_bind("workers", STREAM)
        while time.time() < order.until_s:
            [message] = await source.fetch(1)
            await message.ack_sync(10)
            moments_s.append(time.perf_counter())
    return intervals_ms(moments_s)


def intervals_ms(moments_s: list[float]) -> list[float]:
    return [1000 * (later - earlier) for earlier, later in pairwise(moments_s)]


def main() -> None:
    for line in sys.stdin:
        order = Order(*json.loads(line))
        if order.kind == "consume":
            times_ms = consume(order)
        elif order.kind == "jetstream":
            times_ms = asyncio.run(consume_jetstream(order))
        else:
            times_ms = time_calls(order)
        print(json.dumps(times_ms), flush=True)


if __name__ == "__main__":
    main()
