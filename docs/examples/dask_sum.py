# /// script
# requires-python = ">=3.11"
# dependencies = ["distributed==2026.11.0"]
# ///
"""A Dask cluster for one job: rank 0 runs the scheduler and the client, and every rank runs a worker."""

import asyncio
import os
from pathlib import Path

from distributed import Client, Scheduler, Security, Worker

START_S = 600


async def compute(client: Client) -> None:
    squares = client.map(lambda number: number**2, range(1000))
    print(f"{await client.submit(sum, squares)} from {len(await client.nthreads())} workers")


async def main(pem: str) -> None:
    env = os.environ
    certificates = {f"tls_{role}_cert": pem for role in ("scheduler", "worker", "client")}
    security = Security(require_encryption=True, tls_ca_file=pem, **certificates)
    port = int(env["RAFTOS_TASK_HEAD_PORT_DASK"])
    address = f"tls://{env['RAFTOS_TASK_HEAD_ADDRESS']}:{port}"
    server = {
        "host": env["RAFTOS_TASK_ADDRESS"],
        "protocol": "tls",
        "security": security,
        "dashboard_address": "127.0.0.1:0",
    }
    worker = Worker(address, nthreads=1, death_timeout=START_S, local_directory=".", **server)
    if env["RAFTOS_TASK_RANK"] != "0":
        async with worker:
            await worker.finished()
        return
    async with (
        Scheduler(port=port, dashboard=False, **server),
        worker,
        Client(address, security=security, asynchronous=True) as client,
    ):
        await client.wait_for_workers(int(env["RAFTOS_TASK_COUNT"]), timeout=START_S)
        await compute(client)


Path("dask.pem").write_text(os.environ["DASK_PEM"])
asyncio.run(main("dask.pem"))
