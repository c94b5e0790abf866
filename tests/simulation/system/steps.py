"""Steps that directed scenarios share: storing files, starting tasks and awaiting maintenance."""

import asyncio

from tests.simulation.system.workloads import FOREVER, LARGE_BYTES, durable_replicas


async def store(cluster, client, path):
    """Store a new file, wait for its three replicas, and return its content."""
    content = cluster.random.randbytes(LARGE_BYTES)
    await client.files.put(path, content)
    await cluster.until("three replicas", lambda: len(durable_replicas(cluster, content)) == 3)
    return content


async def blockers(client):
    return {(each.kind, each.node) for each in (await client.status()).blockers}


async def until_clear(cluster, client):
    async def is_clear():
        return not await blockers(client)

    await cluster.until("another member may stop", is_clear, limit_s=90, poll_s=0.5)


async def start_task(cluster, **options):
    """Start an endless task, and return its host."""
    async with cluster.client() as client:
        await client.tasks.submit(FOREVER, **options)
    [host] = (await cluster.until("the first attempt", cluster.commands)).values()
    await asyncio.sleep(1)
    return host


async def second_attempt(cluster):
    await cluster.until("the second attempt", lambda: len(cluster.started) == 2)
