"""One process of `client.dask`: `LEASE` for the scheduler, or `LEASE THREADS MEMORY` for a worker.

The client puts its own dependencies above this text. The key LEASE expires unless the client renews it, and
every process ends with it. Its value becomes the scheduler's address.
"""

import asyncio
import os
import sys
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import dask
from distributed import Nanny, Scheduler
from distributed.active_memory_manager import ReduceReplicas
from distributed.core import Status

from raftos.bundled.dask_tls import security_of
from raftos.launcher.api import Api, UnreachableError

POLL_S = 2
CONNECT_S = 60


class ReplicatingScheduler(Scheduler):
    """Stores scattered data twice. Dask cannot compute it again, and joblib scatters all arrays."""

    async def scatter(self, data: dict, broadcast: int = 0, **options: Any) -> Any:
        return await super().scatter(data=data, broadcast=broadcast or 2, **options)


class ReduceComputedReplicas(ReduceReplicas):
    def run(self) -> Iterator[Any]:
        yield from (each for each in super().run() if each.ts.run_spec is not None)


async def serve(lease: str, *worker: str) -> int:
    api, server, ttl_ms = Api(), None, int(os.environ["RAFTOS_DASK_LEASE_MS"])
    common = {
        "host": os.environ["RAFTOS_TASK_ADDRESS"],
        "port": int(os.environ["RAFTOS_TASK_PORT_DASK"]),
        "protocol": "tls",
        "security": security_of(os.environ.pop("RAFTOS_JOB_SECRET")),
        "dashboard_address": "127.0.0.1:0",
    }

    async def start(address: str) -> Any:
        if not worker:
            scheduler = await ReplicatingScheduler(dashboard=False, **common)
            api.command("kv/put", key=lease, value=scheduler.address, expect_version=1, ttl_ms=ttl_ms)
            return scheduler
        return address and await Nanny(
            address, nthreads=int(worker[0]), memory_limit=worker[1], death_timeout=CONNECT_S,
            worker_port=int(os.environ["RAFTOS_TASK_PORT_WORKER"]), local_directory=".", **common,
        )  # fmt: skip

    while True:
        with suppress(UnreachableError):  # The node ends this task if the cluster stays out of reach.
            if (item := await asyncio.to_thread(api.find, "kv/get", key=lease)) is None:
                break
            if server and server.status in {Status.closed, Status.failed}:
                return 1
            server = server or await start(item["value"])
        await asyncio.sleep(POLL_S if server else POLL_S / 10)
    if server:
        await server.close()
    return 0


if __name__ == "__main__":
    # Their HTTP servers have no authentication, and other users' tasks could reach them.
    dask.config.set({f"distributed.{role}.http.routes": [] for role in ("scheduler", "worker")})
    policies = [{"class": "__main__.ReduceComputedReplicas"}]
    dask.config.set({"distributed.scheduler.active-memory-manager.policies": policies})
    sys.exit(asyncio.run(serve(*sys.argv[1:])))
