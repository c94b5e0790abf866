"""Prints the calls per second of a replicated class, given its callers, an endpoint and its entries."""

import asyncio
import sys
import time
from typing import Any

import raftos

SECONDS = 2.0


class Counter(raftos.Replicated):
    total: int = 0

    @raftos.command
    def add(self, amount: int) -> int:
        self.total += amount
        return self.total


class Table(Counter):
    entries: dict[str, int] = {}  # noqa: RUF012 - each instance gets a copy

    @raftos.command
    def fill(self, count: int) -> None:
        self.entries = {f"key-{number}": number for number in range(count)}


async def open_counter(client: raftos.AsyncClient, entries: int) -> Any:
    if not entries:
        return await client.replicated.open("counter", Counter)
    table = await client.replicated.open("table", Table)
    await table.fill(entries)
    await client.replicated.snapshot(table)
    return table


async def main(callers: int, endpoint: str, entries: int) -> None:
    async with raftos.AsyncClient([endpoint]) as client:
        counter = await open_counter(client, entries)
        before = await counter.add(0)
        began_s = time.perf_counter()

        async def call() -> None:
            while time.perf_counter() < began_s + SECONDS:
                await counter.add(1)

        await asyncio.gather(*(call() for _ in range(callers)))
        print((await counter.add(0) - before) / (time.perf_counter() - began_s))


if __name__ == "__main__":
    asyncio.run(main(int(sys.argv[1]), sys.argv[2], int(sys.argv[3])))
