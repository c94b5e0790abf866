"""One process of `client.dask`: `LEASE` for the scheduler, or `LEASE THREADS MEMORY` for a worker.

The client puts its own dependencies above this text. The key LEASE expires unless the client renews it, and
every process ends with it. Its value becomes the scheduler's address.
"""

import asyncio
import functools
import itertools
import os
import sys
import time
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

# Before Dask imports fsspec, which reads the entry points once.
sys.path.insert(0, str(Path(__file__).absolute().with_name("raftos.zip")))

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
MAX_FAILURES = 2
"""A value is not sent again after this many failures, because it may be what kills the workers."""
HOLDER = "scatter"
"""The client in whose name the scheduler holds the keys that it is sending."""
LOST = "workers were lost while receiving scattered data; check their memory limit and logs"


class ReplicatingScheduler(Scheduler):
    """Stores scattered data twice. Dask cannot compute it again, and joblib scatters all arrays.

    Dask's `scatter` sends one copy and replicates it later, and returns normally if that copy is lost in
    between. This one keeps the data until both workers have it, and replaces a worker that fails.
    """

    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        self._turns = [itertools.count() for _ in range(COPIES)]
        self._sending = Counter[Any]()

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
        keys = list(data)
        with self._holding(keys):
            try:
                who_has, nbytes = await self._store(data, allowed)
            finally:
                data.clear()  # Tracebacks would keep the values in memory.
            self.update_data(who_has=who_has, nbytes=nbytes, client=HOLDER)
            if broadcast is True or broadcast > COPIES:
                await self._copy(keys, self._candidates(allowed)[: None if broadcast is True else broadcast])
            if not all(self.get_who_has(keys=keys).values()):
                raise OSError(LOST)
            self.client_desires_keys(keys=keys, client=client)
        self.log_event([client, "all"], {"action": "scatter", "client": client, "count": len(keys)})
        return keys

    @contextmanager
    def _holding(self, keys: list) -> Iterator[None]:
        """Hold keys until their last scatter ends, so that releasing another future cannot delete them."""
        self._sending += Counter(keys)
        self.client_desires_keys(keys=[key for key in keys if key in self.tasks], client=HOLDER)
        try:
            yield
        finally:
            self._sending -= Counter(keys)
            self.client_releases_keys(keys=[key for key in keys if key not in self._sending], client=HOLDER)

    def _candidates(self, allowed: set[str] | None) -> list[WorkerState]:
        running = (each for each in self.running if allowed is None or each.address in allowed)
        return sorted(running, key=lambda each: each.address)

    async def _store(self, data: dict, allowed: set[str] | None) -> tuple[dict, dict]:
        """Send one copy of each value per round. Returns each key's worker addresses, and its size."""
        holders: dict[Any, tuple[WorkerState, ...]] = dict.fromkeys(data, ())
        errors = dict[WorkerState, BaseException]()
        failures = Counter[Any]()
        nbytes = {}
        for _ in range(COPIES + MAX_FAILURES):
            parts = self._assign(
                {
                    key: has
                    for key, has in holders.items()
                    if len(has) < COPIES and failures[key] < MAX_FAILURES
                },
                [each for each in self._candidates(allowed) if each not in errors],
            )
            replies = await asyncio.gather(
                *(self._send(worker, keys, data) for worker, keys in parts.items())
            )
            for (worker, keys), reply in zip(parts.items(), replies, strict=True):
                if isinstance(reply, BaseException):
                    errors[worker] = reply
                    failures.update(keys)
                else:
                    nbytes |= reply["nbytes"]
                    holders |= {key: (*holders[key], worker) for key in keys}
            for key, has in holders.items():
                holders[key] = tuple(each for each in has if each.status != Status.closed)
        if all(holders.values()):
            return {key: [each.address for each in has] for key, has in holders.items()}, nbytes
        for key, has in holders.items():
            for worker in has if self._sending[key] == 1 else ():
                self.add_keys(worker=worker.address, keys=[key])  # Deletes the copy of an unknown key.
        # A CommClosedError would close the client's connection instead of reaching the client.
        raise next((each for each in errors.values() if not isinstance(each, OSError)), OSError(LOST))

    async def _send(self, worker: WorkerState, keys: list, data: dict) -> dict | Exception:
        """Returns the reply, or the error without the frames that refer to the values."""
        try:
            return await self.rpc(worker.address).update_data(data={key: data[key] for key in keys})
        except Exception as error:  # noqa: BLE001 - `_store` raises it unless another worker succeeds.
            error.__cause__ = error.__context__ = None
            return error.with_traceback(None)

    def _assign(self, holders: dict, candidates: list[WorkerState]) -> dict[WorkerState, list]:
        """Choose one more worker for each key, round-robin, and on another node if possible."""

        @functools.cache
        def choices(has: tuple[WorkerState, ...]) -> list[WorkerState]:
            others = [each for each in candidates if each not in has]
            hosts = {each.host for each in has}
            return [each for each in others if each.host not in hosts] or others

        parts = defaultdict(list)
        for key, has in holders.items():
            if workers := choices(has):
                parts[workers[next(self._turns[len(has)]) % len(workers)]].append(key)
        return parts

    async def _copy(self, keys: list, workers: list[WorkerState]) -> None:
        """The workers fetch from each other, in doubling waves. Dask's `replicate` hangs if one is lost."""
        done = 0
        while wave := workers[done : 2 * done + COPIES]:
            who_has = self.get_who_has(keys=keys)
            done = done + len(wave)
            running = self.running.intersection(wave)
            await asyncio.gather(*(self.gather_on_worker(each.address, who_has) for each in running))


class ReduceComputedReplicas(ReduceReplicas):
    def run(self) -> Iterator[Any]:
        yield from (each for each in super().run() if each.ts.run_spec is not None)


async def serve(lease: str, *worker: str) -> int:
    api = Api()
    server = None
    ttl_ms = int(os.environ["RAFTOS_DASK_LEASE_MS"])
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
