"""Prints the calls per second of a replicated class, given the concurrent callers and an endpoint."""

import asyncio
import sys
import time

import raftos

SECONDS = 2.0


class Counter(raftos.Replicated):
    total: int = 0

    @raftos.command
    def add(self, amount: int) -> int:
        self.total += amount
        return self.total


async def main(callers: int, endpoint: str) -> None:
    async with raftos.AsyncClient([endpoint]) as client:
        counter = await client.replicated.open("counter", Counter)
        before = await counter.add(0)
        began_s = time.perf_counter()

        async def call() -> None:
            while time.perf_counter() < began_s + SECONDS:
                await counter.add(1)

        await asyncio.gather(*(call() for _ in range(callers)))
        print((await counter.add(0) - before) / (time.perf_counter() - began_s))


if __name__ == "__main__":
    asyncio.run(main(int(sys.argv[1]), sys.argv[2]))
