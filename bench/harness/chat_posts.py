"""Posts COUNT messages to 100 rooms, every Nth with a mention, and prints the posts per second.

    python chat_posts.py ENDPOINT COUNT N

It imports only the SDK, so that a released version can run it.
"""

from __future__ import annotations

import asyncio
import sys
import time

import uvloop

from raftos import AsyncClient

ROOMS = 100
IN_FLIGHT = 256
TEXT = "the deploy of the billing service is done, and the error rate is back to normal"


async def post(endpoint: str, count: int, mention_every: int) -> float:
    numbers = iter(range(count))
    async with AsyncClient(endpoints=[endpoint]) as client:
        if not await client.chat.rooms():
            await asyncio.gather(*(client.chat.create(f"room{number}") for number in range(ROOMS)))

        async def send() -> None:
            for number in numbers:
                has_mention = number // ROOMS % mention_every == 0
                text = f"@reader {TEXT}" if has_mention else TEXT
                await client.chat.send(f"room{number % ROOMS}", text, sender="bench")

        began_s = time.perf_counter()
        await asyncio.gather(*(send() for _ in range(IN_FLIGHT)))
        return count / (time.perf_counter() - began_s)


if __name__ == "__main__":
    print(uvloop.run(post(sys.argv[1], int(sys.argv[2]), int(sys.argv[3]))))
