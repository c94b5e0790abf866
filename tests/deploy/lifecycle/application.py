"""An application that counts, watches its counter and holds a lock, until its stdin closes.

It prints the count when it starts and when it ends. It uses the SDK's default timeouts, and any error stops
it. Each run also stores a file, and first reads those of all earlier runs.
"""

import asyncio
import sys

from raftos.client import AsyncClient

COUNTER = "shop/count"
RUNS = "shop/runs"
PAUSE_S = 0.25
WATCH_S = 30


def content(run):
    return b"%d " % run * 100_000


async def check_files(client):
    runs = await client.kv.increment(RUNS)
    for run in range(1, runs):
        assert await client.files.cat(f"/shop/{run}") == content(run), f"file {run} has changed"
    await client.files.put(f"/shop/{runs}", content(runs))


async def main():
    async with AsyncClient() as client, client.lock("shop") as held:
        await check_files(client)
        count = await client.kv.increment(COUNTER, 0)
        stored = await client.kv.get(COUNTER)
        changes = aiter(client.kv.watch(COUNTER, since=stored.revision, values=True))
        print(count, flush=True)
        stdin = asyncio.StreamReader()
        protocol = asyncio.StreamReaderProtocol(stdin)
        await asyncio.get_running_loop().connect_read_pipe(lambda: protocol, sys.stdin)
        while not stdin.at_eof():
            await asyncio.sleep(PAUSE_S)
            count += 1
            assert await client.kv.increment(COUNTER) == count, "an increment was lost or repeated"
            change = await asyncio.wait_for(anext(changes), WATCH_S)
            assert int(change.value) == count, "the watch missed or repeated a change"
            assert not held.lost, "the lock was lost"
    print(count)


if __name__ == "__main__":
    asyncio.run(main())
