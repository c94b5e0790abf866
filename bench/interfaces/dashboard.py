"""Time to open the dashboard's task list, and a folder of keys, as a ratio to a hundredth as many.

Each layout has a small and a large cluster, measured in turns. The time runs from the click on "Tasks" to the
frame after the rows appear. The tasks fit no node, so they stay pending: open tasks cost the most to count.

Also the time of a dropped folder, from the drop until it is reported as stored, as a ratio to `fs put -r`.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import sys
import tempfile
import time
from contextlib import ExitStack, closing
from pathlib import Path
from typing import TYPE_CHECKING

from bench.harness.figures import HEAD, Row, line, machine, median, parse_when_idle
from bench.harness.raftos_cluster import Raftos
from raftos import AsyncClient
from tools import browser

if TYPE_CHECKING:
    from playwright.sync_api import Page

FEW = 100
MANY = 10_000
LAYOUTS = {"single submissions": None, "10 arrays": 10, "100 arrays": 100}
"""The number of arrays that the tasks are divided into."""
IN_FLIGHT = 100
KEYS = 10_000, 1_000_000
DROPPED_FILES = 500
DROPPED_FILE_BYTES = 2_000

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
_STORED = """text => new Promise((done, fail) => {
    setTimeout(() => fail(new Error("the upload did not finish")), 120000);
    const check = () => document.querySelector(".upload")?.textContent.includes(text) && done();
    const changes = { childList: true, subtree: true, characterData: true };
    new MutationObserver(check).observe(document.body, changes);
    check();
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


def new_tree(folder: Path) -> Path:
    """Create a folder of files with contents that no member has yet."""
    folder.mkdir()
    for number in range(DROPPED_FILES):
        (folder / f"{number:04}").write_bytes(os.urandom(DROPPED_FILE_BYTES))
    return folder


def time_drop_s(page: Page, tree: Path) -> float:
    began_s = time.perf_counter()
    browser.drop(page, [tree])
    # A locator would poll with a backoff of up to 500 ms.
    page.evaluate(_STORED, f"{DROPPED_FILES} files are stored")
    return time.perf_counter() - began_s


def measure_drop(rounds: int) -> Row:
    drops_s = []
    puts_s = []
    with (
        tempfile.TemporaryDirectory() as folder,
        closing(Raftos(Path(folder, "cluster"))) as cluster,
        browser.page() as page,
    ):
        cluster.start()
        cluster.settle()
        page.goto(cluster.cli("dashboard", "--print").strip())
        page.get_by_role("link", name="Files", exact=True).click()
        for number in range(rounds):
            page.evaluate("location.hash = '#/tokens'")  # The Files page would react to the command's writes.
            tree = new_tree(Path(folder, f"put{number}"))
            began_s = time.perf_counter()
            cluster.cli("fs", "put", "-r", str(tree), f"/put{number}")
            puts_s.append(time.perf_counter() - began_s)
            page.get_by_role("link", name="Files", exact=True).click()
            page.get_by_role("link", name=f"put{number}").wait_for()
            drops_s.append(time_drop_s(page, new_tree(Path(folder, f"drop{number}"))))
    return Row(
        f"a drop of {DROPPED_FILES} files",
        median(drops_s),
        "s",
        median(puts_s),
        3,
        at_most=True,
        note="peer: fs put -r",
    )


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=9, help="measurements per cluster")
    parser.add_argument("--only", choices=("tasks", "keys", "drop"))
    arguments = parse_when_idle(parser)
    print(machine())
    rows = []
    if arguments.only in {None, "tasks"}:
        rows += [measure(layout, arguments.rounds) for layout in LAYOUTS]
    if arguments.only in {None, "keys"}:
        rows.append(measure_keys(arguments.rounds))
    if arguments.only in {None, "drop"}:
        rows.append(measure_drop(arguments.rounds))
    print(HEAD, *map(line, rows), sep="\n")
    return 0 if all(row.reached for row in rows) else 1


if __name__ == "__main__":
    sys.exit(main())
