"""How finding work scales, as ratios of a large case to a small one: `python -m bench.interfaces.console`.

The lists and logs are requested as the dashboard requests them. `bench.release` times `raftos kv get`.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import tempfile
import time
from collections.abc import Awaitable, Callable
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any

from bench.harness.figures import HEAD, Row, line, median, parse_when_idle
from bench.harness.raftos_cluster import Raftos
from raftos import AsyncClient

ROUNDS = 31
BATCH = 200
NOWHERE = {"pool": "absent"}
FILTERS: dict[str, dict[str, Any]] = {
    "name": {"name": "needle"},
    "kind": {"kind": "job"},
    "state": {"state": "failed"},
}


async def median_ms(action: Callable[[], Awaitable[object]]) -> float:
    times = []
    for _ in range(ROUNDS):
        began_s = time.perf_counter()
        await action()
        times.append(1000 * (time.perf_counter() - began_s))
    return median(times)


async def lists_ms(client: AsyncClient, added: int) -> list[float]:
    """Add single, pending tasks that match no filter, and time each filter."""
    for first in range(0, added, BATCH):
        count = min(BATCH, added - first)
        await asyncio.gather(*(client.tasks.submit(["hay"], where=NOWHERE) for _ in range(count)))
    await asyncio.sleep(10)
    return [
        await median_ms(partial(client.tasks.submissions, stale=True, **each)) for each in FILTERS.values()
    ]


async def log_ms(client: AsyncClient, size_bytes: int) -> float:
    script = f"yes 'epoch 17 of 50: the loss is 0.0123, the rate 0.01' | head -c {size_bytes}"
    task = await client.tasks.submit(["sh", "-c", script], output_limit_bytes=1 << 30)
    await client.tasks.wait(task.id)

    async def read() -> None:
        assert [piece async for piece in client.tasks.logs(task.id, tail=1000)]

    return await median_ms(read)


async def measure(tasks: int) -> None:
    async with AsyncClient(timeout_s=60) as client:
        small, large = [await log_ms(client, size) for size in (10**5, 10**8)]
        print(line(Row("the last 1,000 lines of 100 MB, and of 100 kB", large, "ms", small, 2, at_most=True)))
        for _ in range(10):
            await client.tasks.wait((await client.tasks.submit(["false"], name="needle")).id)
            await client.tasks.submit(["raftos-job", "manifest", "./job.sh"], where=NOWHERE)
        few = await lists_ms(client, 80)
        many = await lists_ms(client, tasks - 100)
        for name, before, after in zip(FILTERS, few, many, strict=True):
            print(
                line(
                    Row(f"10 of {tasks:,} tasks by {name}, and of 100", after, "ms", before, 2, at_most=True)
                )
            )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--tasks", type=int, default=100_000)
    tasks = parse_when_idle(parser).tasks
    with tempfile.TemporaryDirectory() as name, closing(Raftos(home := Path(name) / "home")) as cluster:
        os.environ["RAFTOS_HOME"] = str(home)
        cluster.start()
        print(HEAD)
        asyncio.run(measure(tasks))


if __name__ == "__main__":
    main()
