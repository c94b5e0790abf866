"""Services: failed requests and reloads of HAProxy, start-up time, the discovery rate and the idle cost.

    python -m bench.compute.services [--idle-seconds 60]
    python -m bench.compute.services --rollouts [--updates 10] [--scale-to 20]

Starts three members, and needs `haproxy`.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Awaitable
from pathlib import Path
from typing import TypeVar

import aiohttp
import psutil
import uvloop

from bench.harness.figures import HEAD, Row, line, median, parse_when_idle
from bench.harness.raftos_cluster import Raftos
from bench.security.policies import Operation, throughput
from raftos import AsyncClient
from raftos_cli.gateway.configuration import CONFIG_FILE
from raftos_cli.gateway.haproxy import STATS_LINK
from tests.ports import free_port
from tests.waiting import until

WEB = [sys.executable, "-S", str(Path(__file__).parents[2] / "docs/examples/web_service.py")]
STREAMS = [sys.executable, "-S", str(Path(__file__).parents[1] / "harness/stream_service.py")]
LISTENER = """
import _socket, os
server = _socket.socket()
server.setsockopt(_socket.SOL_SOCKET, _socket.SO_REUSEADDR, 1)
server.bind(("127.0.0.1", int(os.environ["PORT"])))
server.listen()
while True: os.close(server._accept()[0])
"""
RATE = 200
STARTED = 100
IDLE = 300
STREAM_PATHS = ("/events/20", "/events/44", "/events/44", "/api/events/6", "/api/events/7")
"""One kept connection each, with two events a second. The updated service's streams end within its drain."""
Result = TypeVar("Result")
TINY = {"cpu": 1}


async def start_time(client: AsyncClient, folder: Path) -> Row:
    """From the request until every process has run its first command."""
    marks = folder / "started"
    command = ["sh", "-c", f"echo >> {marks}; exec sleep 600"]

    async def have_started() -> bool:
        return marks.stat().st_size >= STARTED

    async def timed(request: Awaitable[Result]) -> tuple[Result, float]:
        marks.write_bytes(b"")
        began_s = time.perf_counter()
        result = await request
        await until(have_started, limit_s=120)
        return result, time.perf_counter() - began_s

    for _ in range(2):  # The first round starts the supervisors.
        task, tasks_s = await timed(client.tasks.submit(command, count=STARTED, needs=TINY))
        await client.tasks.cancel(task.id)
        await client.tasks.wait(task.id)
    _, service_s = await timed(client.services.run("many", command, replicas=STARTED, needs=TINY, drain_s=0))
    await remove(client, "many")
    return Row(f"starting {STARTED} instances, against tasks", service_s, "s", tasks_s, 1.5, at_most=True)


async def remove(client: AsyncClient, name: str) -> None:
    await client.services.wait(name, version=(await client.services.remove(name)).version)


async def idle_cost(client: AsyncClient, pids: list[int], seconds: float) -> list[Row]:
    members = list(map(psutil.Process, pids))
    before = [each.memory_info().rss for each in members]
    await client.services.run(
        "idle",
        [sys.executable, "-S", "-c", LISTENER],
        replicas=IDLE,
        ports=["tcp"],
        needs=TINY,
        drain_s=0,
        min_healthy_s=1,
    )
    await client.services.wait("idle")
    index = (await client.status()).commit_index
    await asyncio.sleep(seconds)
    entries = (await client.status()).commit_index - index
    growth = max(each.memory_info().rss - rss for each, rss in zip(members, before, strict=True))
    await remove(client, "idle")
    return [
        Row(f"log entries of {IDLE} checked instances in {seconds:g} s", entries, "", wanted=0, at_most=True),
        Row("their memory in a member's daemon", growth / 2**20, "MiB", wanted=30, at_most=True),
    ]


async def discovery_rate(client: AsyncClient) -> Row:
    operations: list[Operation] = [
        lambda each, _: each.services.instances("web"),
        lambda each, _: each.kv.get("first", stale=True),
    ]
    rounds = [[await throughput(client, each, 0.3) for each in operations] for _ in range(5)]
    ours, peer = (median(list(rates)) for rates in zip(*rounds, strict=True))
    return Row("discovery of 3 instances, against a stale kv get", ours, "ops/s", peer, 0.5)


async def through_gateway(client: AsyncClient, session: aiohttp.ClientSession, leader_pid: int) -> list[Row]:
    requests: list[asyncio.Task[int]] = []
    first_seen: dict[str, float] = {}

    async def get() -> int:
        """The pid that responded; 0 for a failure."""
        try:
            async with session.get("/", headers={"Host": "web.test"}, raise_for_status=True) as response:
                answer = await response.json()
        except (aiohttp.ClientError, TimeoutError):
            return 0
        first_seen.setdefault(answer["greeting"], time.perf_counter())
        return int(answer["pid"])

    async def send() -> None:
        began_s = time.perf_counter()
        while True:
            requests.append(asyncio.create_task(get()))
            await asyncio.sleep(began_s + len(requests) / RATE - time.perf_counter())

    async def is_updated() -> bool:
        return (await client.services.show("web")).updated > 0

    await until(get, limit_s=120)
    sender = asyncio.create_task(send())
    await client.services.update("web", env={"GREETING": "new"})
    await until(is_updated, limit_s=120)
    healthy_s = time.perf_counter()
    await client.services.wait("web")
    if not (instance_pid := await get()):
        raise RuntimeError("the updated service does not respond")
    for pid in (instance_pid, leader_pid):
        os.kill(pid, signal.SIGKILL)
    await asyncio.sleep(7)  # Until the leader's node has left discovery.
    sender.cancel()
    failed = (await asyncio.gather(*requests)).count(0)
    what = f"failed of {len(requests)} GETs through an update, a killed instance and a killed leader"
    return [
        Row(what, failed, "", wanted=0, at_most=True),
        Row("from healthy to the first request", first_seen["new"] - healthy_s, "s", wanted=2, at_most=True),
    ]


class Shop:
    """Requests to `shop.test`, where `/api` is the updated service and other paths are another one."""

    def __init__(self, port: int) -> None:
        self.port = port
        self.outcomes: Counter[bool] = Counter()
        self.is_done = False

    def session(self) -> aiohttp.ClientSession:
        # aiohttp would hide a failure, by repeating a GET whose kept connection was closed.
        async def once(
            request: aiohttp.ClientRequest, send: aiohttp.ClientHandlerType
        ) -> aiohttp.ClientResponse:
            try:
                return await send(request)
            except aiohttp.ClientError as error:
                raise aiohttp.ClientError(repr(error)) from error

        return aiohttp.ClientSession(
            f"http://127.0.0.1:{self.port}",
            connector=aiohttp.TCPConnector(keepalive_timeout=2),  # The gateway's is 4 s.
            headers={"Host": "shop.test"},
            timeout=aiohttp.ClientTimeout(total=40),
            raise_for_status=True,
            middlewares=[once],
        )

    async def get(self, session: aiohttp.ClientSession, path: str) -> bool:
        """Whether the whole response arrived."""
        try:
            async with session.get(path) as response:
                await response.read()
        except (aiohttp.ClientError, TimeoutError):
            return False
        return True

    async def count(self, session: aiohttp.ClientSession, path: str) -> None:
        self.outcomes.update([await self.get(session, path)])

    async def send_at_rate(self) -> None:
        async with self.session() as session, asyncio.TaskGroup() as requests:
            due_s = time.perf_counter()
            while not self.is_done:
                requests.create_task(self.count(session, "/api"))
                due_s += 1 / RATE
                await asyncio.sleep(due_s - time.perf_counter())

    async def stream(self, path: str) -> None:
        """After each stream, requests `/api` on the same connection."""
        async with self.session() as session:
            while not self.is_done:
                await self.count(session, path)
                await self.count(session, "/api")


async def updates_and_scaling(
    client: AsyncClient, shop: Shop, link: Path, updates: int, size: int
) -> list[Row]:
    """`link` names the socket of HAProxy's current worker."""
    services = client.services
    workers = set()

    async def watch_workers() -> None:
        while not shop.is_done:
            workers.add(await asyncio.to_thread(link.readlink))
            await asyncio.sleep(0.05)

    for name, route in {"shop": "shop.test", "api": "shop.test/api"}.items():
        await services.run(
            name, STREAMS, replicas=2, ports=["http"], check="http:/", routes=[route], needs=TINY
        )
    for name in ("shop", "api"):
        await services.wait(name)
    async with asyncio.TaskGroup() as group:
        group.create_task(watch_workers())
        group.create_task(shop.send_at_rate())
        for path in STREAM_PATHS:
            group.create_task(shop.stream(path))
        for number in range(1, updates + 1):
            change = await services.update("api", env={"VERSION": str(number)})
            await services.wait("api", version=change.version)
        before_scaling = len(workers)
        await services.wait("api", version=(await services.scale("api", size)).version)
        await until(
            lambda: asyncio.to_thread(has_servers, link.with_name(CONFIG_FILE), size + 2), limit_s=120
        )
        shop.is_done = True
    for name in ("shop", "api"):
        await services.remove(name)
    what = f"failed of {shop.outcomes.total()} GETs and streams on kept connections, in {updates} updates"
    return [
        Row(what, shop.outcomes[False], "", wanted=0, at_most=True),
        Row("reloads of HAProxy in these updates", before_scaling - 1, "", wanted=0, at_most=True),
        Row(
            f"reloads in scaling from 2 to {size}", len(workers) - before_scaling, "", wanted=0, at_most=True
        ),
    ]


def has_servers(configuration: Path, count: int) -> bool:
    return configuration.read_text().count(" backup\n") >= count


async def measure(pids: list[int], folder: Path, port: int, arguments: argparse.Namespace) -> list[Row]:
    timeout = aiohttp.ClientTimeout(total=10)
    async with (
        AsyncClient() as client,
        aiohttp.ClientSession(f"http://127.0.0.1:{port}", timeout=timeout) as session,
    ):
        link = folder / "gateway" / STATS_LINK
        if arguments.rollouts:
            return await updates_and_scaling(client, Shop(port), link, arguments.updates, arguments.scale_to)
        rows = [*await idle_cost(client, pids, arguments.idle_seconds), await start_time(client, folder)]
        await client.services.run(
            "web", WEB, replicas=3, ports=["http"], check="http:/", routes=["web.test"], min_healthy_s=0.5
        )
        await client.services.wait("web")
        return [*rows, await discovery_rate(client), *await through_gateway(client, session, pids[0])]


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--idle-seconds", type=float, default=5)
    parser.add_argument(
        "--rollouts", action="store_true", help="measure updates and scaling under traffic instead"
    )
    parser.add_argument("--updates", type=int, default=10)
    parser.add_argument("--scale-to", type=int, default=20)
    arguments = parse_when_idle(parser)
    port = free_port()
    gateway = [str(Path(sys.executable).with_name("raftos")), "gateway", "run", f"--listen=127.0.0.1:{port}"]
    with tempfile.TemporaryDirectory() as folder:
        os.environ["RAFTOS_HOME"] = f"{folder}/home"
        os.environ.pop("RAFTOS_ENDPOINTS", None)
        cluster = Raftos(Path(folder) / "home")
        try:
            cluster.start()
            with subprocess.Popen(
                [*gateway, f"--dir={folder}/gateway"], stdout=subprocess.DEVNULL
            ) as process:
                try:
                    rows = uvloop.run(measure(cluster.pids(), Path(folder), port, arguments))
                finally:
                    process.terminate()
            print(HEAD, *map(line, rows), sep="\n")
        finally:
            cluster.close()


if __name__ == "__main__":
    main()
