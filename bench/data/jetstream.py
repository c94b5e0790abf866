"""Chat against our own puts and NATS JetStream: `tox -e bench -- --only jetstream`.

JetStream has three replicas in files. With its defaults it syncs periodically, and not before it
acknowledges. Both sides use their Python client, and a round lasts for many rounds of indexing.
"""

from __future__ import annotations

import asyncio
import subprocess
import time
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import AsyncExitStack, ExitStack, closing, contextmanager, suppress
from pathlib import Path

import uvloop

from bench.files.contents import client_of
from bench.harness.client import TEXT, VALUE, Call, closed_loop
from bench.harness.figures import Row, median
from bench.harness.raftos_cluster import Raftos
from raftos import AsyncClient

PORTS, ROUTE_OFFSET = (14222, 14223, 14224), 2000
FOLLOWERS, MESSAGES, START_S = 100, 50, 60


@contextmanager
def nats_servers(folder: Path) -> Iterator[None]:
    routes = [f"nats://127.0.0.1:{port + ROUTE_OFFSET}" for port in PORTS]
    with ExitStack() as stack:
        for port, route in zip(PORTS, routes, strict=True):
            options = f"-js -a 127.0.0.1 -p {port} -n {port} --cluster_name bench --cluster {route}".split()
            command = ["nats-server", *options, "--routes", ",".join(routes), "-sd", str(folder / str(port))]
            stack.callback(stack.enter_context(subprocess.Popen(command, stderr=subprocess.DEVNULL)).kill)
        yield


async def rate(call: Call, seconds: float) -> float:
    (load := await closed_loop(call, 64, seconds)).check()
    return load.ops_per_s


async def delivery_ms(post: Call, followers: Sequence[AsyncIterator[object]]) -> float:
    """The median time from a post until the last follower has it."""
    times_ms = []
    for _ in range(MESSAGES):
        began_s = time.perf_counter()
        await asyncio.wait_for(asyncio.gather(post("followed"), *map(anext, followers)), START_S)
        times_ms.append(1000 * (time.perf_counter() - began_s))
    return median(times_ms)


async def compare(client: AsyncClient, rounds: int, seconds: float) -> list[Row]:
    import nats

    async with client, AsyncExitStack() as stack:

        async def connect(port: int = PORTS[0]) -> nats.js.JetStreamContext:
            return (await stack.enter_async_context(await nats.connect(f"127.0.0.1:{port}"))).jetstream()

        peer, stream = await connect(), None
        async with asyncio.timeout(START_S):
            while not (stream and stream.cluster.leader):
                await asyncio.sleep(0.5)
                with suppress(nats.errors.Error):
                    stream = await peer.add_stream(name="chat", subjects=["busy", "followed"], num_replicas=3)
        peer = await connect(leader := int(stream.cluster.leader))
        await asyncio.gather(*map(client.chat.create, ("busy", "followed")))
        rooms = [await stack.enter_async_context(client.chat.follow("followed")) for _ in range(FOLLOWERS)]
        ours_ms = await delivery_ms(lambda room: client.chat.send(room, TEXT), rooms)
        consumers = [
            await (await connect(leader)).subscribe("followed", ordered_consumer=True) for _ in rooms
        ]
        peer_ms = await delivery_ms(
            lambda room: peer.publish(room, VALUE), [each.messages for each in consumers]
        )
        await asyncio.gather(*(each.aclose() for each in rooms), *(each.unsubscribe() for each in consumers))
        calls = (
            lambda key: client.kv.put(key, VALUE),
            lambda _: client.chat.send("busy", TEXT),
            lambda _: peer.publish("busy", VALUE),
        )
        rates = [[await rate(call, seconds) for call in calls] for _ in range(rounds)]
    puts, posts, published = map(median, zip(*rates, strict=True))
    return [
        Row("posts to one room, 64 in flight, against our own puts", posts, "/s", puts, 0.4),
        Row("the same, against JetStream", posts, "/s", published),
        Row(f"from a post to {FOLLOWERS} followers, against JetStream", ours_ms, "ms", peer_ms, at_most=True),
    ]


def rows(fresh: Callable[[], Path], rounds: int, seconds: float) -> Iterator[Row]:
    with nats_servers(fresh()), closing(Raftos(fresh())) as ours:
        ours.start()
        yield from uvloop.run(compare(client_of(ours), rounds, seconds))
