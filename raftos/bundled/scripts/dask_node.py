"""One process of `client.dask`: `LEASE` for the scheduler, or `LEASE THREADS MEMORY` for a worker.

The client puts its own dependencies above this text. The key LEASE expires unless the client renews it, and
every process ends with it. Its value becomes the scheduler's address.
"""

import asyncio
import itertools
import os
import sys
import time
from collections import defaultdict
from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import Any

import dask
from distributed import Nanny, Scheduler
from distributed.active_memory_manager import ReduceReplicas
from distributed.core import Status
from distributed.scheduler import WorkerState

from raftos.bundled.dask_tls import security_of
from raftos.launcher.api import Api, UnreachableError

POLL_S = 2
CONNECT_S = 60
COPIES = 2
ATTEMPTS = 3


class ReplicatingScheduler(Scheduler):
    """Stores scattered data twice. Dask cannot compute it again, and joblib scatters all arrays.

    Dask's `scatter` sends one copy and replicates it later, and returns normally if that copy is lost in
    between. This one keeps the data until both workers have it, and replaces a worker that fails.
    """

    _turns = itertools.count()

    async def scatter(
        self, data: dict, workers: Iterable | None, client: str, broadcast: int = 0, timeout: float = 2
    ) -> list:
        allowed = None
        if workers is not None:
            allowed = {self.workers[self.coerce_address(each)].address for each in workers}
        deadline_s = time.monotonic() + timeout
        while not self._candidates(allowed):
            if time.monotonic() > deadline_s:
                raise TimeoutError("no running worker can take the scattered data")
            await asyncio.sleep(POLL_S / 10)
        who_has, nbytes = await self._store(data, allowed)
        self.update_data(who_has=who_has, nbytes=nbytes, client=client)
        if broadcast is True or broadcast > COPIES:
            with suppress(ValueError):  # A lost worker leaves too few for that many copies.
                await self.replicate(list(data), None if broadcast is True else broadcast, allowed)
        self.log_event([client, "all"], {"action": "scatter", "client": client, "count": len(data)})
        return list(data)

    def _candidates(self, allowed: set[str] | None) -> list[WorkerState]:
        running = (each for each in self.running if allowed is None or each.address in allowed)
        return sorted(running, key=lambda each: each.address)

    async def _store(self, data: dict, allowed: set[str] | None) -> tuple[dict, dict]:
        """Send the values round-robin. Returns each key's worker addresses, and each key's size."""
        holders: dict[Any, set[WorkerState]] = {key: set() for key in data}
        errors, nbytes = dict[WorkerState, BaseException](), {}
        for _ in range(ATTEMPTS):
            candidates = [each for each in self._candidates(allowed) if each not in errors]
            parts = defaultdict[WorkerState, dict](dict)
            for key, chosen in holders.items():
                while len(chosen) < min(COPIES, len(candidates)):
                    if (worker := candidates[next(self._turns) % len(candidates)]) not in chosen:
                        chosen.add(worker)
                        parts[worker][key] = data[key]
            sends = (self.rpc(worker.address).update_data(data=part) for worker, part in parts.items())
            for worker, reply in zip(
                parts, await asyncio.gather(*sends, return_exceptions=True), strict=True
            ):
                if isinstance(reply, BaseException):
                    errors[worker] = reply
                else:
                    nbytes |= reply["nbytes"]
            for key, chosen in holders.items():
                holders[key] = {
                    each for each in chosen if each not in errors and each.status != Status.closed
                }
        if not all(holders.values()):
            # A CommClosedError would close the client's connection instead of reaching the client.
            lost = OSError("the workers disconnected while receiving the scattered data; see their logs")
            raise next((each for each in errors.values() if not isinstance(each, OSError)), lost)
        return {key: [each.address for each in chosen] for key, chosen in holders.items()}, nbytes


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
