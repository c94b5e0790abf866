"""Chat against our own keys and NATS JetStream: `tox -e bench -- --only jetstream`.

JetStream has three replicas in files. It runs twice: syncing before it acknowledges, and with its defaults,
which sync every two minutes. Both sides use their Python client, and each follower has a client of its own.
"""

from __future__ import annotations

import asyncio
import subprocess
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, closing, contextmanager, suppress
from itertools import cycle, islice
from pathlib import Path
from typing import TYPE_CHECKING

import uvloop

from bench.claims import compare
from bench.harness.chat_posts import prose
from bench.harness.client import TEXT, VALUE, Call, closed_loop
from bench.harness.figures import Rounds, Row, median
from bench.harness.team import PASSWORD, TEAM, UNVERIFIED, USER, TeamRaftos, self_signed
from raftos import AsyncClient
from tests.ports import free_port

if TYPE_CHECKING:
    from nats.js import JetStreamContext

BUSY = f"{TEAM}--busy"
FOLLOWED = f"{TEAM}--followed"
FOLLOWERS = 100
MESSAGES = 50
IN_FLIGHT = 64
START_S = 60
SETTLE_S = 2.0
"""The pause after a turn, in which a snapshot can finish."""
DISTINCT_TEXTS = 50_000
"""Too many for compression to gain from their repetition."""
SETTINGS = {
    "JetStream that syncs": "jetstream { sync_interval: always }",
    "JetStream's defaults": "jetstream {}",
}


@contextmanager
def nats_servers(folder: Path, settings: str) -> Iterator[int]:
    """Start three servers, each named after its port, and yield the port of one."""
    routes = {free_port(): f"nats://127.0.0.1:{free_port()}" for _ in range(3)}
    folder.mkdir(parents=True)
    certificate, key = self_signed(folder)
    tls = f'tls {{ cert_file: "{certificate}", key_file: "{key}", ca_file: "{certificate}" }}'
    login = f'authorization {{ user: "{USER}", password: "{PASSWORD}" }}'
    (folder / "nats.conf").write_text(f"{settings}\n{tls}\n{login}\ncluster {{ {tls} }}\n")
    with ExitStack() as stack:
        for port, route in routes.items():
            command = f"nats-server -c nats.conf -a 127.0.0.1 -p {port} -n {port} -sd {port}".split()
            command += ["--cluster_name", "bench", "--cluster", route, "--routes", ",".join(routes.values())]
            server = stack.enter_context(subprocess.Popen(command, cwd=folder, stderr=subprocess.DEVNULL))
            stack.callback(server.kill)
        yield next(iter(routes))


def nats_url(port: int) -> str:
    return f"tls://{USER}:{PASSWORD}@127.0.0.1:{port}"


@asynccontextmanager
async def jetstream_at(port: int) -> AsyncIterator[JetStreamContext]:
    import nats

    async with await nats.connect(nats_url(port), tls=UNVERIFIED) as connection:
        yield connection.jetstream()


async def create_stream(port: int, name: str, subjects: list[str], retention: str = "limits") -> int:
    """Create the stream once the servers are ready, and return the port of its leader."""
    import nats

    async with asyncio.timeout(START_S), jetstream_at(port) as peer:
        while True:
            with suppress(nats.errors.Error):
                stream = await peer.add_stream(
                    name=name, subjects=subjects, retention=retention, num_replicas=3
                )
                if stream.cluster.leader:
                    return int(stream.cluster.leader)
            await asyncio.sleep(0.5)


async def rate(call: Call, seconds: float) -> float:
    load = await closed_loop(call, IN_FLIGHT, seconds)
    await asyncio.sleep(SETTLE_S)
    return load.check().ops_per_s


async def delivery_ms(
    post: Callable[[], Awaitable[object]], followers: Sequence[AsyncIterator[object]]
) -> float:
    """Return the median time from a post until the last follower has it."""
    times_ms = []
    for _ in range(MESSAGES):
        began_s = time.perf_counter()
        async with asyncio.timeout(START_S):
            await asyncio.gather(post(), *map(anext, followers))
        times_ms.append(1000 * (time.perf_counter() - began_s))
    return median(times_ms)


async def our_delivery_ms(connect: Callable[[], AsyncClient], *, is_chat: bool) -> float:
    name = FOLLOWED if is_chat else f"{TEAM}/followed"
    async with connect() as writer, AsyncExitStack() as stack:
        followers = []
        for _ in range(FOLLOWERS):
            client = await stack.enter_async_context(connect())
            follower = client.chat.follow(name) if is_chat else client.kv.watch(name, values=True)
            followers.append(await stack.enter_async_context(follower))
        write = writer.chat.send if is_chat else writer.kv.put
        return await delivery_ms(lambda: write(name, TEXT), followers)


async def peer_delivery_ms(port: int) -> float:
    async with jetstream_at(port) as writer, AsyncExitStack() as stack:
        followers = []
        for _ in range(FOLLOWERS):
            client = await stack.enter_async_context(jetstream_at(port))
            consumer = await client.subscribe("followed", ordered_consumer=True, deliver_policy="new")
            # An abandoned consumer would slow the following turns.
            stack.push_async_callback(client.delete_consumer, "chat", (await consumer.consumer_info()).name)
            followers.append(consumer.messages)
        return await delivery_ms(lambda: writer.publish("followed", VALUE), followers)


async def peer_rate(port: int, texts: Iterator[str], seconds: float) -> float:
    async with jetstream_at(port) as peer:
        return await rate(lambda _: peer.publish("busy", next(texts).encode()), seconds)


async def measure(
    connect: Callable[[], AsyncClient], ports: dict[str, int], rounds: int, seconds: float
) -> list[Row]:
    leaders = {name: await create_stream(port, "chat", ["busy", "followed"]) for name, port in ports.items()}
    times = Rounds()
    rates = Rounds()
    texts = cycle(list(islice(prose(), DISTINCT_TEXTS)))
    async with connect() as client:
        await client.chat.create(BUSY)
        await client.chat.create(FOLLOWED)
        for _ in range(rounds):
            times.note("chat", await our_delivery_ms(connect, is_chat=True))
            times.note("a put", await our_delivery_ms(connect, is_chat=False))
            for name, port in leaders.items():
                times.note(name, await peer_delivery_ms(port))
        for _ in range(rounds):
            rates.note("chat", await rate(lambda _: client.chat.send(BUSY, next(texts)), seconds))
            for name, port in leaders.items():
                rates.note(name, await peer_rate(port, texts, seconds))
    delivery = f"a post to {FOLLOWERS} followers"
    return [
        *(
            compare(f"{delivery}, against {name}", times.all("chat"), "ms", times.all(name))
            for name in ("a put", *ports)
        ),
        *(compare(f"posts, against {name}", rates.all("chat"), "/s", rates.all(name)) for name in ports),
    ]


def rows(fresh: Callable[[], Path], rounds: int, seconds: float) -> Iterator[Row]:
    with closing(TeamRaftos(fresh())) as ours, ExitStack() as stack:
        ports = {name: stack.enter_context(nats_servers(fresh(), text)) for name, text in SETTINGS.items()}
        ours.start()
        leader = [ours.nodes()[0].endpoint]
        token = ours.cli("token", "show").strip()
        yield from uvloop.run(measure(lambda: AsyncClient(leader, token=token), ports, rounds, seconds))
