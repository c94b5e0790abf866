"""Benchmark of history pages and searches in a large chat, through the SDK.

    python -m bench.data.chat --endpoint URL --messages 1000000

Fills ten rooms with prose, waits for the search index, and then reads sequentially. Prints one JSON object
with the rate and latencies of each kind of read.
"""

from __future__ import annotations

import argparse
import asyncio
import random
import sys
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress

import msgspec
import uvloop

from bench.harness.chat_posts import prose, vocabulary
from bench.harness.client import ROOMS, load_of, open_rooms, room
from bench.harness.figures import Load
from raftos import AsyncClient
from raftos.errors import Unavailable

IN_FLIGHT = 256
PAGE = 100
INDEX_TIMEOUT_S = 600.0
QUICK_SEARCH_S = 0.05
"""A search for an absent word takes this long only while a part of the chat is not indexed."""


async def fill(client: AsyncClient, messages: int) -> None:
    await open_rooms(client)
    stream = enumerate(prose())

    async def one() -> None:
        for number, text in stream:
            if number >= messages:
                return
            await client.chat.send(room(number % ROOMS), text, sender="bench")
            if number % 50_000 == 0:
                print(f"{number:,} messages", file=sys.stderr, flush=True)

    await asyncio.gather(*(one() for _ in range(IN_FLIGHT)))


async def wait_for_index(client: AsyncClient) -> None:
    """Make the member build its index, and report how long that takes."""
    began_s = time.perf_counter()
    async with asyncio.timeout(INDEX_TIMEOUT_S):
        while True:
            start_s = time.perf_counter()
            with suppress(Unavailable):
                await client.chat.search("absent0")
                if time.perf_counter() - start_s < QUICK_SEARCH_S:
                    break
            await asyncio.sleep(1)
    print(f"the index took {time.perf_counter() - began_s:.1f} s", file=sys.stderr, flush=True)


async def measure(call: Callable[[], Awaitable[object]], count: int) -> Load:
    latencies_s = []
    began_s = time.perf_counter()
    for _ in range(count):
        start_s = time.perf_counter()
        await call()
        latencies_s.append(time.perf_counter() - start_s)
    return load_of(latencies_s, time.perf_counter() - began_s)


async def readings(client: AsyncClient, messages: int, count: int) -> dict[str, Load]:
    """Measure each kind of read `count` times, at random positions and with common to rare words."""
    source = random.Random(2)
    words = vocabulary()
    last = messages // ROOMS

    async def page() -> object:
        since = source.randrange(max(1, last - PAGE))
        return await client.chat.page(room(source.randrange(ROOMS)), since=since, limit=PAGE)

    async def newest() -> object:
        return await client.chat.page(room(source.randrange(ROOMS)), last=PAGE)

    def search(*ranks: int, within: str | None = None) -> Callable[[], Awaitable[object]]:
        async def call() -> object:
            return await client.chat.search(" ".join(words[source.choice(ranks)] for _ in "ab"), room=within)

        return call

    return {
        "page": await measure(page, count),
        "newest page": await measure(newest, count),
        "search, common words": await measure(search(0, 1, 2), count),
        "search, words of all kinds": await measure(search(0, 10, 100, 1_000, 10_000), count),
        "search, in one room": await measure(search(0, 10, 100, 1_000, within=room(3)), count),
    }


async def run(arguments: argparse.Namespace) -> dict[str, Load]:
    async with AsyncClient(endpoints=[arguments.endpoint]) as client:
        await fill(client, arguments.messages)
        await wait_for_index(client)
        return await readings(client, arguments.messages, arguments.count)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--endpoint", required=True)
    parser.add_argument("--messages", type=int, default=1_000_000)
    parser.add_argument("--count", type=int, default=500)
    print(msgspec.json.encode(uvloop.run(run(parser.parse_args()))).decode(), flush=True)


if __name__ == "__main__":
    main()
