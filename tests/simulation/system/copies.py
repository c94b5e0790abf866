"""Random runs that copy and move nodes under writes, in the cases of docs/decisions/consensus.md."""

from __future__ import annotations

import asyncio
import itertools
from contextlib import ExitStack, asynccontextmanager, contextmanager, suppress
from functools import partial
from random import Random

from raftos.errors import Expired, Unavailable
from tests.simulation.system import faults
from tests.simulation.system.cluster import simulate
from tests.simulation.system.workloads import LARGE_BYTES


async def pause(cluster, longest_s, shortest_s=0.0):
    await asyncio.sleep(cluster.random.uniform(shortest_s, longest_s))


async def put(cluster, hosts, key):
    async with cluster.client(*hosts, timeout_s=40) as client:
        await client.kv.put(key, "1")


async def keys_on(cluster, host):
    async with cluster.client(host, timeout_s=30) as client:
        return {item.key async for item in client.kv.list("")}


async def write(cluster, hosts, prefix, acknowledged):
    for number in itertools.count():
        await pause(cluster, 0.4)
        with suppress(Unavailable, Expired):
            async with cluster.client(cluster.random.choice(hosts), timeout_s=1) as client:
                await client.kv.put(f"{prefix}/{number}", "1")
                acknowledged.add(f"{prefix}/{number}")


@contextmanager
def spawned(cluster, name, coroutine):
    host = cluster.spawn(f"{name}{len(cluster.hosts)}", coroutine)
    yield
    host.process.kill()


@asynccontextmanager
async def restarting(cluster, copies):
    """Write through copies, and start them again whenever they exit, as a process manager does."""

    async def restart(copy):
        while True:
            await pause(cluster, 2, 0.2)
            cluster.boot(copy)

    with ExitStack() as stack:
        stack.enter_context(spawned(cluster, "writer", write(cluster, copies, "copy", set())))
        for copy in copies:
            stack.enter_context(spawned(cluster, "manager", restart(copy)))
        yield
    for copy in copies:
        cluster.kill(copy, power_cut=True)


async def snapshots(cluster, hosts, *, seeded=True, skew_s=0.7):
    copies = []
    for host in hosts:
        if skew_s:
            await pause(cluster, skew_s)
        copies.append(cluster.copy(host))
    for copy in copies:
        copy.seeds = copies[:3] if seeded else ()
    return copies


async def restart(cluster, host):
    with faults.kill(cluster, host, power_cut=cluster.random.random() < 0.5):
        await pause(cluster, 8)
    await put(cluster, [host], "restarted")


async def until_rejected(cluster, copies):
    await cluster.until("the rejection of every copy", lambda: all(each.rejection for each in copies))


def some_members(cluster, at_least=1):
    return cluster.random.sample(cluster.members, cluster.random.randint(at_least, len(cluster.members)))


def replace(cluster, host, copy):
    cluster.members[cluster.members.index(host)] = cluster.nodes[cluster.nodes.index(host)] = copy
    host.may_be_rejected, copy.may_be_rejected = True, False


async def beside_the_originals(cluster):
    originals = some_members(cluster)
    copies = await snapshots(cluster, originals, seeded=cluster.random.random() < 0.5)
    async with restarting(cluster, copies):
        await pause(cluster, 6, 3)
        await restart(cluster, cluster.random.choice(originals))
    return copies


async def with_the_originals_address(cluster):
    """A cloned VM advertises the name that its original was given."""
    originals = some_members(cluster)
    copies = await snapshots(cluster, originals, seeded=False)
    for original, copy in zip(originals, copies, strict=True):
        copy.advertised = original.address
    async with restarting(cluster, copies):
        await pause(cluster, 6, 3)
        await restart(cluster, cluster.random.choice(originals))
    return copies


async def cut_off_from_the_original(cluster):
    original = cluster.random.choice(cluster.members)
    copy = cluster.copy(original)
    copy.advertised = cluster.random.choice((copy, original)).address
    with cluster.network.delayed([copy], [original]):
        async with restarting(cluster, [copy]):
            await until_rejected(cluster, [copy])
    return [copy]


async def while_the_original_is_away(cluster):
    original = cluster.random.choice(cluster.members)
    copy = cluster.copy(original)
    await put(cluster, [original], "newer")
    await pause(cluster, 2, 0.2)
    away = cluster.random.choice((faults.kill, faults.power_cut, faults.partition, faults.pause))
    with away(cluster, original):
        async with restarting(cluster, [copy]):
            await pause(cluster, 12, 8)
    return [copy]


async def after_a_blackout(cluster):
    """The witnesses have restarted, so only their files show that the copy is old."""
    original = cluster.random.choice(cluster.members)
    copy = cluster.copy(original)
    await asyncio.sleep(15)
    with faults.blackout(cluster):
        await pause(cluster, 1)
    with faults.kill(cluster, original):
        async with restarting(cluster, [copy]):
            await pause(cluster, 10, 6)
    return [copy]


async def whole_copy_first(cluster):
    originals = some_members(cluster, len(cluster.members) // 2 + 1)
    copies = await snapshots(cluster, originals, skew_s=0)
    for host in cluster.members:
        cluster.kill(host)
    async with restarting(cluster, copies):
        for copy in copies:
            await put(cluster, [copy], "copy/first")
        cluster.network.connections.clear()
        for host in cluster.members:
            cluster.boot(host)
        cluster.kill(cluster.random.choice(copies))
        await restart(cluster, cluster.random.choice(cluster.members))
        async with cluster.client(*copies, timeout_s=10) as client:
            with suppress(Unavailable):  # Most of the chunk's members may be missing from the copy.
                await client.files.put("/copy", cluster.random.randbytes(LARGE_BYTES))
        assert "restarted" not in await keys_on(cluster, copies[0])
    for *ends, port in cluster.network.connections:
        assert not ({*ends} & {*copies} and {*ends} & {*cluster.members}), f"{ends} connected on port {port}"
    return []


async def moves_one_by_one(cluster):
    """Each old host may start again after its successor has taken over."""
    returned = []
    for host in some_members(cluster):
        cluster.kill(host, power_cut=cluster.random.random() < 0.5)
        replace(cluster, host, moved := cluster.copy(host))
        await pause(cluster, 3)
        cluster.boot(moved)
        if cluster.random.random() < 0.3:
            await pause(cluster, 0.01)
            cluster.kill(moved, power_cut=True)
            cluster.boot(moved)
        await put(cluster, [moved], "moved")
        await pause(cluster, 4, 2)
        if cluster.random.random() < 0.4:
            returned.append(host)
            async with restarting(cluster, [host]):
                await until_rejected(cluster, [host])
    return returned


async def moves_together(cluster):
    """Seeds are needed only if no member keeps its address."""
    hosts = some_members(cluster, 2)
    for host in hosts:
        cluster.kill(host)
    moved = await snapshots(cluster, hosts, seeded=len(hosts) == len(cluster.members))
    for host, copy in zip(hosts, moved, strict=True):
        replace(cluster, host, copy)
    for copy in cluster.random.sample(moved, len(moved)):
        await pause(cluster, cluster.random.choice((0.01, 8)))
        cluster.boot(copy)
    return []


async def at_the_same_time(cluster):
    """A stopped member and its exact copy start together. Either may win."""
    original = cluster.random.choice(cluster.members)
    cluster.kill(original)
    copy, original.may_be_rejected = cluster.copy(original), True
    for host in cluster.random.sample((original, copy), 2):
        cluster.boot(host)
        await pause(cluster, cluster.random.choice((0.005, 0.5)))

    def has_winner():
        links = [each.driver._transport.about(original.node_id) for each in cluster.members if each.driver]
        assert len({about.address for about in links if about}) <= 1, "both processes have links"
        return original.rejection or copy.rejection

    await cluster.until("the rejection of one", has_winner)
    if original.rejection:
        replace(cluster, original, copy)
    return []


async def copied_agent(cluster):
    """The copy gets no task while its original runs or restarts, and takes over once that is gone."""
    original = cluster.random.choice(cluster.agents)

    async def run_tasks():
        async with cluster.client(timeout_s=30) as client:
            argv = ("work", cluster.random.choice(("0.2", "1", "3")), "0")
            tasks = await client.tasks.submit(argv, count=3, where={"node": original.name}, losses=9)
            await client.tasks.wait(tasks.id, timeout_s=90)

    async def keep_running_tasks():
        while True:
            await run_tasks()

    async def watch_copy():
        while True:
            assert copy not in cluster.commands().values(), "the copy runs a task"
            await asyncio.sleep(0.05)

    with spawned(cluster, "submitter", keep_running_tasks()):
        await pause(cluster, 4, 1)
        cluster.boot(copy := cluster.copy(original))
        with spawned(cluster, "watcher", watch_copy()):
            await pause(cluster, 15)
            with faults.kill(cluster, cluster.random.choice((original, cluster.leader()))):
                await pause(cluster, 1)
            await run_tasks()
        cluster.kill(original, power_cut=True)
        await pause(cluster, 4, 2)
        cluster.kill(copy)
        cluster.boot(copy)
        await run_tasks()
        cluster.boot(original)
        await run_tasks()
    attempts = [command.order.run for command in cluster.started]
    assert len(attempts) == len(set(attempts)), "an attempt ran on two hosts"
    return []


CASES = (
    beside_the_originals, with_the_originals_address, cut_off_from_the_original, while_the_original_is_away,
    after_a_blackout, whole_copy_first, moves_one_by_one, moves_together, at_the_same_time, copied_agent,
)  # fmt: skip
"""Each returns the copies that must have been rejected."""


async def under_writes(case, cluster):
    acknowledged = set()
    with spawned(cluster, "writer", write(cluster, cluster.members, "original", acknowledged)):
        await pause(cluster, 3)
        copies = await case(cluster)
    for host in cluster.members:
        keys = await keys_on(cluster, host)
        lost, gained = sorted(acknowledged - keys), sorted(key for key in keys if key.startswith("copy/"))
        assert lost == gained == [], f"{host} lost {lost} and gained {gained}"
    await cluster.until(
        "links between all members",
        lambda: all(
            len(each.driver.status().connected) == len(cluster.members) - 1 for each in cluster.members
        ),
    )
    for copy in copies:
        assert "is a copy" in str(copy.rejection), f"{copy} was not rejected: {copy.rejection}"


def run_seed(seed, *, trace=False):
    random, case = Random(seed), CASES[seed % len(CASES)]
    members, tasks = random.choice((3, 3, 5)), random.random() < 0.5
    agents = 2 * (case is copied_agent)
    return simulate(
        partial(under_writes, case), seed, members=members, agents=agents, tasks=tasks, trace=trace
    )
