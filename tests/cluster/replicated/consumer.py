"""`consumer VERSION`: takes and acknowledges items until SIGTERM, and prints `STEP ITEM ATTEMPT` lines."""

import asyncio
import os
import signal
import sys
from contextlib import suppress

import raftos
from raftos.errors import Expired, OutcomeUnknown, Unavailable
from tests.cluster.replicated.classes import QUEUES

IN_FLIGHT = 25
WORK_S = 0.5
LEASE_S = 10


def report(step, lease):
    """One write for each line, so that a kill leaves no partial one."""
    os.write(sys.stdout.fileno(), f"{step} {lease.item} {lease.attempt}\n".encode())


async def consume_one(queue):
    lease = None
    with suppress(Unavailable):
        lease = await queue.take(LEASE_S)
    if lease:
        report("taken", lease)
    await asyncio.sleep(WORK_S)
    if lease:
        await acknowledge(queue, lease)


async def acknowledge(queue, lease):
    report("finished", lease)
    try:
        await queue.ack(lease.id)
    except OutcomeUnknown:
        report("unknown", lease)
    except (Expired, Unavailable):
        report("rejected", lease)
    else:
        report("acknowledged", lease)


async def main(version):
    stopping = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stopping.set)
    async with raftos.AsyncClient() as client:
        queue = await client.replicated.open("queue", QUEUES[version])
        print("opened 0 0", flush=True)
        while not stopping.is_set():
            await asyncio.gather(*(consume_one(queue) for _ in range(IN_FLIGHT)))


if __name__ == "__main__":
    asyncio.run(main(int(sys.argv[1])))
