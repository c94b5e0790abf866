"""Prints the moves per second of concurrent callers that each rename one file repeatedly."""

import asyncio
import time
import uuid

from raftos import AsyncClient

CALLERS = 16
MOVES = 200


async def rename(client: AsyncClient, stem: str) -> None:
    for number in range(MOVES):
        await client.files.mv(f"{stem}.{number}", f"{stem}.{number + 1}")


async def main() -> None:
    stems = [f"/moved/{uuid.uuid4().hex}" for _ in range(CALLERS)]
    async with AsyncClient() as client:
        for stem in stems:
            await client.files.put(f"{stem}.0", b"contents")
        began_s = time.perf_counter()
        await asyncio.gather(*(rename(client, stem) for stem in stems))
        print(CALLERS * MOVES / (time.perf_counter() - began_s))


if __name__ == "__main__":
    asyncio.run(main())
