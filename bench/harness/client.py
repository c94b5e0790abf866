"""The raftos load generator: one process, one `AsyncClient`, and N workers with one request each.

    python -m bench.harness.client put --endpoint URL --in-flight 64 --seconds 4

The keys, their order and the 256-byte values match the etcd load generator. Prints the result as one JSON
object.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import os
import random
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress

import msgspec
import uvloop

from bench.harness.chat_posts import prose
from bench.harness.figures import Load
from raftos import AsyncClient
from raftos.errors import Conflict, RaftosError

PREFIX = "lab/key-"
"""The keys and rooms are those of the team in `team.py`."""
KEYS = 1000
VALUE = (b"abcdefghijklmnopqrstuvwxyz" * 10)[:256]
TEXT = next(prose())
ROOMS = 10
FAILOVER_INTERVAL_S = 0.005
FILL_IN_FLIGHT = 256

Call = Callable[[str], Awaitable[object]]


def key(number: int) -> str:
    return f"{PREFIX}{number:012d}"


def fill_key(number: int) -> str:
    return f"lab/fill-{number:012d}"


def values_of(size_bytes: int) -> Iterator[bytes]:
    """Values of other sizes are random and differ, so that neither compression nor unchanged pages help."""
    return itertools.cycle([VALUE] if size_bytes == len(VALUE) else map(os.urandom, [size_bytes] * 101))


def room(number: int) -> str:
    return f"lab--{number}"


async def worker(call: Call, number: int, stop_s: float, latencies_s: list[float], keys: int = KEYS) -> int:
    """Call repeatedly until `time.perf_counter()` reaches `stop_s`, and return the number of failures."""
    errors = turn = 0
    while (began_s := time.perf_counter()) < stop_s:
        try:
            await call(key((number * 7919 + turn * 104729) % keys))
        except RaftosError:
            errors += 1
        else:
            latencies_s.append(time.perf_counter() - began_s)
        turn += 1
    return errors


async def closed_loop(call: Call, in_flight: int, seconds: float, keys: int = KEYS) -> Load:
    latencies_s: list[float] = []
    began_s = time.perf_counter()
    workers = [worker(call, number, began_s + seconds, latencies_s, keys) for number in range(in_flight)]
    ended = [0]

    async def count_each_second() -> None:
        for second in range(1, int(seconds) + 1):
            await asyncio.sleep(began_s + second - time.perf_counter())
            ended.append(len(latencies_s))

    *errors, _ = await asyncio.gather(*workers, count_each_second())
    load = load_of(latencies_s, time.perf_counter() - began_s, sum(each or 0 for each in errors))
    worst = min(((after - before) / 2 for before, after in zip(ended, ended[2:], strict=False)), default=0)
    return msgspec.structs.replace(load, worst_per_s=worst)


async def fill(client: AsyncClient, keys: int, size_bytes: int = len(VALUE)) -> None:
    """Write `keys` new keys."""
    numbers = iter(range(keys))
    values = values_of(size_bytes)

    async def one() -> None:
        for number in numbers:
            await client.kv.put(fill_key(number), next(values))

    await asyncio.gather(*(one() for _ in range(FILL_IN_FLIGHT)))


def mixed(client: AsyncClient, mix: str, keys: int) -> Call:
    """A call that draws one of the keys of `fill`, and an operation by shares such as `get:95,put:5`."""

    async def list_ten(name: str) -> None:
        if len((await client.kv.page(name[:-1])).items) != 10:
            raise RuntimeError(f"the listing around {name} is incomplete")

    async def update(name: str) -> None:
        found = await client.kv.get(name)
        with suppress(Conflict):  # Another worker came first, which etcd does not count as an error either.
            await client.kv.put(name, VALUE, expect_version=found.version)

    calls: dict[str, Call] = {
        "get": client.kv.get,
        "put": lambda name: client.kv.put(name, VALUE),
        "list": list_ten,
        "update": update,
    }
    shares = (part.split(":") for part in mix.split(","))
    choices = [calls[name] for name, share in shares for _ in range(int(share))]
    return lambda _: random.choice(choices)(fill_key(random.randrange(keys)))


async def failover(client: AsyncClient, seconds: float) -> float:
    """Write sequentially every 5 ms, and return the largest gap between acknowledgements in milliseconds."""
    await client.kv.put(key(0), VALUE)
    print("ready", flush=True)
    gap_s = 0.0
    last_s = began_s = next_s = time.perf_counter()
    while last_s < began_s + seconds:
        await client.kv.put(key(0), VALUE)
        now_s = time.perf_counter()
        gap_s = max(gap_s, now_s - last_s)
        last_s = now_s
        next_s = max(next_s + FAILOVER_INTERVAL_S, now_s)
        await asyncio.sleep(next_s - now_s)
    return gap_s * 1000


async def watch(writer: AsyncClient, endpoint: str, seconds: float) -> Load:
    """Measure the latency from the start of each sequential write to its event on another member."""
    latencies_s: list[float] = []
    async with AsyncClient(endpoints=[endpoint]) as watcher, watcher.kv.watch(PREFIX, prefix=True) as events:
        began_s = time.perf_counter()
        turn = 0
        while (start_s := time.perf_counter()) < began_s + seconds:
            write = asyncio.ensure_future(writer.kv.put(key(turn * 104729 % KEYS), VALUE))
            await anext(events)
            latencies_s.append(time.perf_counter() - start_s)
            await write
            turn += 1
        elapsed_s = time.perf_counter() - began_s
    return load_of(latencies_s, elapsed_s)


def load_of(latencies_s: list[float], elapsed_s: float, errors: int = 0) -> Load:
    latencies_s.sort()
    last = len(latencies_s) - 1
    p50_ms, p99_ms = (latencies_s[int(part * last)] * 1000 for part in (0.50, 0.99))
    return Load(len(latencies_s) / elapsed_s, p50_ms, p99_ms, errors)


async def open_rooms(client: AsyncClient) -> None:
    for number in range(ROOMS):
        with suppress(Conflict):
            await client.chat.create(room(number))


async def run(arguments: argparse.Namespace) -> object:
    async with AsyncClient(endpoints=arguments.endpoint) as client:
        values = values_of(arguments.value_bytes)
        idle = []

        async def put(name: str) -> object:
            return await client.kv.put(name, next(values))

        async def put_if_unchanged(_name: str) -> None:
            last = idle.pop()
            idle.append(await client.kv.put(last.key, VALUE, expect_version=last.version))

        async def post(name: str) -> object:
            return await client.chat.send(room(int(name.removeprefix(PREFIX)) % ROOMS), TEXT)

        async def get(name: str) -> object:
            return await client.kv.get(name)

        match arguments.op:
            case "put":
                await client.kv.put(key(0), VALUE)
                return await closed_loop(put, arguments.in_flight, arguments.seconds, arguments.keys)
            case "cas":
                idle += await asyncio.gather(*(put(key(number)) for number in range(KEYS)))
                idle.reverse()
                return await closed_loop(put_if_unchanged, arguments.in_flight, arguments.seconds)
            case "get":
                await asyncio.gather(*(client.kv.put(key(number), VALUE) for number in range(KEYS)))
                return await closed_loop(get, arguments.in_flight, arguments.seconds)
            case "watch":
                return await watch(client, arguments.watch, arguments.seconds)
            case "post":
                await open_rooms(client)
                return await closed_loop(post, arguments.in_flight, arguments.seconds)
            case "fill":
                await fill(client, arguments.keys, arguments.value_bytes)
                return {"keys": arguments.keys}
            case "failover":
                return {"gap_ms": await failover(client, arguments.seconds)}
        call = mixed(client, arguments.op, arguments.keys)
        return await closed_loop(call, arguments.in_flight, arguments.seconds)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "op", help="put, cas, get, post, fill, failover, watch, or a mix such as get:95,put:5"
    )
    parser.add_argument("--endpoint", action="append", required=True)
    parser.add_argument("--watch", help="the member to watch at")
    parser.add_argument("--in-flight", type=int, default=64)
    parser.add_argument("--seconds", type=float, default=4.0)
    parser.add_argument("--value-bytes", type=int, default=len(VALUE))
    parser.add_argument("--keys", type=int, default=KEYS)
    print(msgspec.json.encode(uvloop.run(run(parser.parse_args()))).decode(), flush=True)


if __name__ == "__main__":
    main()
