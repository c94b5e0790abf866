"""How cost, memory and restart time grow with ten times as many keys, files or queued tasks.

    python -m bench.growth [keys] [files] [tasks]

One member, since each member does the same work. Files share one chunk, so this measures the namespace. Each
row gives the figure at the large size against that at the small one.
"""

from __future__ import annotations

import argparse
import asyncio
import random
import tempfile
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import closing
from pathlib import Path
from typing import NamedTuple

import uvloop

from bench.files.contents import client_of, cpu_time_s
from bench.harness.client import VALUE, key
from bench.harness.figures import HEAD, Row, footprint, line, parse_when_idle
from bench.harness.raftos_cluster import Raftos
from raftos import AsyncClient

Operation = Callable[[AsyncClient, int], Awaitable[object]]
IN_FLIGHT = 512


class Kind(NamedTuple):
    size: int
    add: Operation
    use: Operation
    uses: int


def path(number: int) -> str:
    return f"/{number % 1_000}/{number}"


async def run_task(client: AsyncClient, _number: int) -> None:
    await client.tasks.wait((await client.tasks.submit(["true"])).id)


KINDS = {
    "keys": Kind(
        1_000_000,
        lambda c, n: c.kv.put(key(n * 7_919 % 1_000_003), VALUE),
        lambda c, n: c.kv.get(key(n * 7_919 % 1_000_003)),
        20_000,
    ),
    "files": Kind(
        1_000_000, lambda c, n: c.files.cp("/seed", path(n)), lambda c, n: c.files.stat(path(n)), 20_000
    ),
    "tasks": Kind(100_000, lambda c, _: c.tasks.submit(["true"], needs={"licence": 1}), run_task, 200),
}


def cost_us(
    cluster: Raftos, operation: Operation, numbers: Iterable[int], in_flight: int = IN_FLIGHT
) -> float:
    """The member's CPU time per operation."""
    pids = cluster.pids()
    client = client_of(cluster)
    left = iter(numbers)

    async def work() -> int:
        count = 0
        for number in left:
            await operation(client, number)
            count += 1
        return count

    async def run() -> int:
        async with client:
            return sum(await asyncio.gather(*(work() for _ in range(in_flight))))

    before_s = cpu_time_s(pids)
    count = uvloop.run(run())
    return 1e6 * (cpu_time_s(pids) - before_s) / count


def add_cost_us(cluster: Raftos, kind: Kind, have: int, size: int) -> float:
    """Fill the state from `have` to `size`, and measure the last twentieth of the kind's full size."""
    last = size - kind.size // 20
    cost_us(cluster, kind.add, range(have, last))
    return cost_us(cluster, kind.add, range(last, size))


def figures(cluster: Raftos, kind: Kind, have: int, size: int) -> dict[tuple[str, str], float]:
    found = {("CPU to add one", "us"): add_cost_us(cluster, kind, have, size)}
    sample = random.Random(0).choices(range(size), k=kind.uses)
    found["CPU to read or run one", "us"] = cost_us(cluster, kind.use, sample, kind.uses // 100)
    idle = footprint(cluster.pids(), 3)
    cluster.cli("dev", "kill", "1")
    began_s = time.perf_counter()
    cluster.cli("dev", "restart", "1")
    cluster.cli("kv", "put", "first", "2", "--timeout", "60")
    found["restart after kill -9", "s"] = time.perf_counter() - began_s
    return {**found, ("memory", "MiB"): idle.rss_mib, ("idle CPU", "% of a core"): idle.cpu_percent}


def rows(fresh: Callable[[], Path], keys: int = KINDS["keys"].size) -> Iterator[Row]:
    """The row with a target: the CPU to add a key at `keys` keys, against that at a tenth as many."""
    kind = KINDS["keys"]._replace(size=keys)
    with closing(Raftos(fresh())) as cluster:
        cluster.start("--nodes", "1")
        small = add_cost_us(cluster, kind, 0, keys // 10)
        large = add_cost_us(cluster, kind, keys // 10, keys)
    what = f"CPU to add a key at {keys:,} keys, against {keys // 10:,}"
    yield Row(what, large, "us", small, wanted=2.3, at_most=True)


def all_rows(folder: Path, name: str, kind: Kind) -> Iterator[Row]:
    with closing(Raftos(folder)) as cluster:
        cluster.start("--nodes", "1")
        cluster.cli("fs", "put", __file__, "/seed")
        small = figures(cluster, kind, 0, kind.size // 10)
        large = figures(cluster, kind, kind.size // 10, kind.size)
    for (what, unit), value in large.items():
        yield Row(f"{kind.size:,} {name}: {what}", value, unit, small[what, unit])


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("kinds", nargs="*", default=list(KINDS))
    parser.add_argument("--scale", type=float, default=1.0, help="multiplies all sizes")
    arguments = parse_when_idle(parser)
    print(HEAD)
    for name in arguments.kinds:
        kind = KINDS[name]._replace(size=int(KINDS[name].size * arguments.scale))
        with tempfile.TemporaryDirectory() as folder:
            print(*map(line, all_rows(Path(folder) / "home", name, kind)), sep="\n", flush=True)


if __name__ == "__main__":
    main()
