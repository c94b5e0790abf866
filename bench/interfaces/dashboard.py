"""Time to open the dashboard's task list, and a folder of keys, as a ratio to a hundredth as many.

Each layout has a small and a large cluster, measured in turns. The time runs from the click on "Tasks" to the
frame after the rows appear. The tasks fit no node, so they stay pending: open tasks cost the most to count.
"""

from __future__ import annotations

import argparse
import asyncio
import sys
import tempfile
from contextlib import ExitStack, closing
from pathlib import Path

from bench.harness.figures import HEAD, Row, line, machine, median, parse_when_idle
from bench.harness.raftos_cluster import Raftos
from raftos import AsyncClient
from tools import browser

FEW = 100
MANY = 10_000
LAYOUTS = {"single submissions": None, "10 arrays": 10, "100 arrays": 100}
"""The number of arrays that the tasks are divided into."""
IN_FLIGHT = 100
KEYS = 10_000, 1_000_000

_OPEN = """([clicked, awaited]) => new Promise((done, fail) => {
    setTimeout(() => fail(new Error("the list did not open")), 20000);
    const began = performance.now();
    new MutationObserver((_, observer) => {
        if (!document.querySelector(awaited)) return;
        observer.disconnect();
        requestAnimationFrame(() => setTimeout(() => done(performance.now() - began)));
    }).observe(document.body, { childList: true, subtree: true });
    document.querySelector(clicked).click();
})"""


async def submit(endpoint: str, token: str, tasks: int, arrays: int | None) -> None:
    counts = [tasks // arrays if arrays else None] * (arrays or tasks)
    async with AsyncClient([endpoint], token=token, timeout_s=60) as client:
        for first in range(0, len(counts), IN_FLIGHT):
            batch = counts[first : first + IN_FLIGHT]
            await asyncio.gather(
                *(client.tasks.submit(["true"], count=count, where={"pool": "absent"}) for count in batch)
            )


def measure(layout: str, rounds: int) -> Row:
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        clusters = {
            tasks: stack.enter_context(closing(Raftos(Path(folder, str(tasks))))) for tasks in (FEW, MANY)
        }
        for tasks, cluster in clusters.items():
            cluster.start()
            asyncio.run(
                submit(
                    cluster.nodes()[0].endpoint, cluster.cli("token", "show").strip(), tasks, LAYOUTS[layout]
                )
            )
            cluster.settle()
        page = stack.enter_context(browser.page())
        times_ms: dict[int, list[float]] = {FEW: [], MANY: []}
        for _ in range(rounds):
            for tasks, cluster in clusters.items():
                page.goto(cluster.cli("dashboard", "--print").strip())
                page.get_by_role("link", name=f"{tasks:,} pending").wait_for()
                times_ms[tasks].append(page.evaluate(_OPEN, ['nav a[href="#/tasks"]', ".list tbody tr"]))
    many_ms = median(times_ms[MANY])
    few_ms = median(times_ms[FEW])
    return Row(
        f"{MANY:,} tasks as {layout}", many_ms, "ms", few_ms, 2, at_most=True, note=f"peer: {FEW} tasks"
    )


async def put_keys(endpoint: str, token: str, count: int) -> None:
    """The folder `app/` has 50 folders, which share all keys."""
    numbers = iter(range(count))
    async with AsyncClient([endpoint], token=token, timeout_s=60) as client:

        async def put() -> None:
            for number in numbers:
                await client.kv.put(f"app/{number * 50 // count:02}/{number:07}", b"1")

        await asyncio.gather(*(put() for _ in range(10 * IN_FLIGHT)))


def measure_keys(rounds: int) -> Row:
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        clusters = {keys: stack.enter_context(closing(Raftos(Path(folder, str(keys))))) for keys in KEYS}
        for keys, cluster in clusters.items():
            cluster.start()
            cluster.cli("quota", "set", "kv.keys", str(2 * keys))
            asyncio.run(put_keys(cluster.nodes()[0].endpoint, cluster.cli("token", "show").strip(), keys))
            cluster.settle()
        page = stack.enter_context(browser.page())
        times_ms: dict[int, list[float]] = {keys: [] for keys in KEYS}
        for _ in range(rounds):
            for keys, cluster in clusters.items():
                page.goto(cluster.cli("dashboard", "--print").strip())
                page.get_by_role("link", name="Keys", exact=True).click()
                page.get_by_role("button", name="app/").wait_for()
                times_ms[keys].append(page.evaluate(_OPEN, [".rows button", ".rows li:nth-child(50)"]))
    few_ms, many_ms = (median(times_ms[keys]) for keys in KEYS)
    return Row(
        f"a folder of {KEYS[1]:,} keys", many_ms, "ms", few_ms, 2, at_most=True, note=f"peer: {KEYS[0]:,}"
    )


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=9, help="measurements per cluster")
    parser.add_argument("--only", choices=("tasks", "keys"))
    arguments = parse_when_idle(parser)
    print(machine())
    rows = [measure(layout, arguments.rounds) for layout in LAYOUTS if arguments.only != "keys"]
    rows += [] if arguments.only == "tasks" else [measure_keys(arguments.rounds)]
    print(HEAD, *map(line, rows), sep="\n")
    return 0 if all(row.reached for row in rows) else 1


if __name__ == "__main__":
    sys.exit(main())
