"""Benchmarks the dashboard with many nodes and under write load: `python -m tests.web.fleet [NODES]`.

The dashboard is the real one; extra nodes are faked by rewriting API responses. Prints each measurement with
its limit, and fails if one is exceeded. Needs chromium.
"""

from __future__ import annotations

import gzip
import json
import math
import subprocess
import sys
import time
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

from raftos.rpc.history import MAX_SAMPLES, STEP_MS
from tools import browser, console

if TYPE_CHECKING:
    from pathlib import Path

    from playwright.sync_api import Page, Route

NODES, SILENT = 100, 3
MAX_HISTORY_BYTES = 100_000
SHOWN_S, HOVER_MS, BUSY_MS = 2.0, 100.0, 1_000.0
WRITE_S = 10

_BUSY = """() => {
    window.busy = 0;
    new PerformanceObserver(list => {
        for (const entry of list.getEntries()) window.busy += Math.max(0, entry.duration - 50);
    }).observe({ entryTypes: ["longtask"] });
}"""
_HOVER = """() => new Promise(done => {
    const lane = document.querySelector(".lane"), began = performance.now();
    const clientX = lane.getBoundingClientRect().left + 100;
    lane.dispatchEvent(new PointerEvent("pointermove", { clientX, bubbles: true }));
    requestAnimationFrame(() => requestAnimationFrame(() => done(performance.now() - began)));
})"""


def fake_status(status: dict[str, Any], count: int) -> dict[str, Any]:
    """Return `status` with `count` fake nodes, of which a few are unreachable."""
    known = status["nodes"][0]
    nodes = [
        {
            **known, "id": f"id{number}", "name": f"node-{number:03}",
            "role": "leader" if number == SILENT else "follower" if number < SILENT + 5 else "agent",
            "state": "unreachable" if number < SILENT else "alive",
            "endpoint": f"http://10.0.{number // 250}.{number % 250 + 1}:4001",
        }
        for number in range(count)
    ]  # fmt: skip
    return {**status, "leader": nodes[SILENT]["name"], "nodes": nodes, "alarms": []}


def history_of(status: dict[str, Any], now_ms: int) -> dict[str, Any]:
    """Return 15 minutes of fake metrics for the nodes, with as many samples as a response can hold."""
    rows = min(450, MAX_SAMPLES // len(status["nodes"]))
    step_ms = 450 * STEP_MS // rows

    def wave(number: int, top: int) -> list[int]:
        return [
            int(top * (1 + math.sin(number + row / 9) * math.cos(row / 5 + number))) for row in range(rows)
        ]

    lanes = {
        node["name"]: {
            "role": [0 if node["state"] != "alive" else 2 if node["role"] == "leader" else 1] * rows,
            "cpu_percent": wave(number, 40),
            "memory_percent": wave(number, 30),
            "received_bytes_per_s": [value * 1000 for value in wave(number, 90)],
            "sent_bytes_per_s": [value * 1000 for value in wave(number + 1, 90)],
            "daemon_percent": wave(number, 3),
        }
        for number, node in enumerate(status["nodes"])
    }
    times = [now_ms - (rows - row) * step_ms for row in range(rows)]
    return {"step_ms": step_ms, "times": times, "commit_index": list(range(rows)), "nodes": lanes}


def with_many_nodes(page: Page, home: Path, count: int) -> Iterator[tuple[str, float, float, str]]:
    """Measure the dashboard with `count` nodes, yielding (name, value, limit, unit)."""
    given: dict[str, Any] = {}

    def status(route: Route) -> None:
        answer = route.fetch()
        given["status"] = fake_status(answer.json(), count)
        route.fulfill(response=answer, json=given["status"])

    def history(route: Route) -> None:
        answer = route.fetch()
        if "since_ms=" in route.request.url or "status" not in given:
            given.setdefault("status", fake_status(fetch_status(home), count))
        known = answer.json()
        body = history_of(given["status"], known["times"][-1] if known["times"] else 10**12)
        given["bytes"] = len(gzip.compress(json.dumps(body, separators=(",", ":")).encode(), 6))
        route.fulfill(response=answer, json=body)

    page.route("**/v1/status", status)
    page.route("**/v1/history*", history)
    address = run_command("raftos dashboard --print", home)
    began_s = time.monotonic()
    page.goto(address)
    page.locator(".lanes li").nth(count - 1).wait_for()
    yield f"{count} nodes are shown after", time.monotonic() - began_s, SHOWN_S, "s"
    first = page.locator(".lanes li .who a").first.text_content()
    yield "those in trouble that are not shown first", float(first != "node-000"), 0, ""
    page.wait_for_timeout(2_500)
    yield "pointing at a moment answers after", page.evaluate(_HOVER), HOVER_MS, "ms"
    yield "their history has", given["bytes"], MAX_HISTORY_BYTES, "bytes"
    page.unroute_all(behavior="ignoreErrors")


def under_writes(page: Page, home: Path) -> Iterator[tuple[str, float, float, str]]:
    page.goto(run_command("raftos dashboard --print", home))
    page.get_by_role("heading", name="Activity").wait_for()
    page.evaluate(_BUSY)
    endpoint = json.loads(run_command("raftos dev status -o json", home))["nodes"][0]["endpoint"]
    load = [
        "bench.harness.client",
        "put",
        "--endpoint",
        endpoint,
        "--in-flight",
        "32",
        "--seconds",
        str(WRITE_S),
    ]
    environment = console.environment(home)
    done = subprocess.run([sys.executable, "-m", *load], check=True, capture_output=True, env=environment)
    print(f"writes: {done.stdout.decode().strip()[:200]}")
    yield "tasks over 50 ms during writes add up to", page.evaluate("window.busy"), BUSY_MS, "ms"


def fetch_status(home: Path) -> dict[str, Any]:
    found: dict[str, Any] = json.loads(run_command("raftos status -o json", home))
    return found


def run_command(command: str, home: Path) -> str:
    code, output = console.run(command, home)
    if code:
        sys.exit(output)
    return output.strip()


def main() -> int:
    count, missed = int(sys.argv[1]) if len(sys.argv) > 1 else NODES, 0
    with console.temporary_home() as home, browser.page() as page:
        run_command("raftos dev start --detach", home)
        for figures in (with_many_nodes(page, home, count), under_writes(page, home)):
            for name, figure, limit, unit in figures:
                missed += figure > limit
                print(f"{name} {figure:.4g} {unit} (at most {limit:g}){' MISSED' if figure > limit else ''}")
    return 1 if missed else 0


if __name__ == "__main__":
    sys.exit(main())
