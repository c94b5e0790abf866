"""A Dask cluster that lasts for a block: `with client.dask(workers=8) as cluster:`.

The scheduler and the workers are two jobs. They share a random secret for TLS, and a lease: a key that this
client renews, and without which they exit.

There is no option `team`. The client unpickles what the workers send, and all of a team's work shares a uid,
so every member could run code in this process.
"""

from __future__ import annotations

import asyncio
import importlib
import os
import tempfile
import time
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager, suppress
from pathlib import Path
from typing import Any, TypedDict, Unpack

from raftos.bundled import catalog
from raftos.bundled.dask_tls import security_of
from raftos.client.arguments import Duration, normalized
from raftos.client.blocking import Blocking
from raftos.client.dask.environment import archive_raftos, dependency_block
from raftos.client.jobs import AsyncJobs
from raftos.client.jobs.owners import Owners
from raftos.client.kv import AsyncKv
from raftos.client.options.spec import given_options
from raftos.client.outages import Wait
from raftos.client.tasks import AsyncTasks
from raftos.common.textinput import warn
from raftos.errors import Conflict, InvalidInput, NotFound, RaftosError, Unavailable
from raftos.state.domains.tasks.spec import CORE, Access
from raftos.state.limits import check_number

POLL_S = 0.2
PLACEMENT_S = 5
"""A worker that has not started by then has no room."""
MAX_WORKERS = 1_000
_SCRIPT = "dask_node.py"
_SHARED = ("env", "ports", "priority", "project", "exclude")
"""Options of the workers that the scheduler gets too."""


class DaskOptions(TypedDict, total=False):
    """The options of a Dask cluster; docs/reference/dask.md gives their meanings and defaults."""

    threads: int
    packages: Sequence[str]
    lease_s: Duration
    timeout_s: Duration
    scheduler_where: Mapping[str, str]
    project: str | Path
    exclude: Sequence[str]
    inputs: Sequence[str | Path]
    env: Mapping[str, str]
    secrets: Sequence[str]
    cpu: float | str
    memory: int | str
    gpu: int
    needs: Mapping[str, int]
    where: Mapping[str, str]
    priority: int
    access: Access


@normalized
class AsyncDask:
    """`client.dask`: a Dask cluster that lasts for a block."""

    def __init__(self, owners: Owners, kv: AsyncKv, jobs: AsyncJobs, tasks: AsyncTasks) -> None:
        self._owners = owners
        self._kv = kv
        self._jobs = jobs
        self._tasks = tasks

    @asynccontextmanager
    async def __call__(self, workers: int = 2, **options: Unpack[DaskOptions]) -> AsyncIterator[Any]:
        """Start a Dask cluster, and yield an asynchronous `distributed.Client` for it; `Client` yields a
        blocking one. Meanwhile it is Dask's default.

        The nodes install this process's libraries in the same versions. The cluster ends with the block, or
        `lease_s` after this process. docs/howto/dask.md describes the options. Raises InvalidInput, and
        RaftosError if a process fails to start or the workers are not ready within `timeout_s`.
        """
        async with (
            self._started(workers, options) as arguments,
            _distributed().Client(**arguments, asynchronous=True) as client,
        ):
            yield client

    @asynccontextmanager
    async def _started(self, workers: int, options: DaskOptions) -> AsyncIterator[dict[str, Any]]:
        """Run the scheduler and workers during the block; yield the arguments of `distributed.Client`."""
        given = given_options(DaskOptions, (), options)
        threads = given.pop("threads", 1)
        lease_s = given.pop("lease_s", 60)
        packages = given.pop("packages", None)
        timeout_s = given.pop("timeout_s", 900)
        check_number("workers", workers, 1, MAX_WORKERS)
        check_number("threads", threads, 1, MAX_WORKERS)
        if isinstance(packages, str) or lease_s < 1:
            raise InvalidInput("`packages` must be a list, and `lease_s` at least 1")
        await asyncio.to_thread(_distributed)
        secret = os.urandom(32).hex()
        owner = await self._owners.of_submission()
        lease = f"{owner.root[1:]}/dask/{os.urandom(8).hex()}"
        own = {"RAFTOS_JOB_SECRET": secret, "RAFTOS_DASK_LEASE_MS": str(round(lease_s * 1000))}
        given |= {"env": {**given.get("env", {}), **own}, "ports": ["dask"]}
        needs = {"cpu": threads * CORE, **given.get("needs", {})}
        for_scheduler = {name: given[name] for name in _SHARED if name in given}
        for_scheduler |= {"needs": {"cpu": 0}, "where": given.pop("scheduler_where", {}), "losses": 0}
        for_scheduler["access"] = "user"  # It writes its address into the lease, which the workers read.
        given = {
            "retries": 3,
            "losses": 100,
            "access": "viewer",
            **given,
            "needs": needs,
            "ports": ["dask", "worker"],
        }
        async with AsyncExitStack() as stack:
            directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
            script, helpers = await asyncio.to_thread(_write_script, directory, packages)
            await self._kv.put(lease, b"", ttl_s=lease_s)
            jobs: list[str] = []
            stack.push_async_callback(self._release, lease, jobs)
            stack.callback(asyncio.create_task(self._renew(lease, lease_s)).cancel)
            inputs = [helpers, *given.pop("inputs", ())]
            arguments = [lease, str(threads), str(needs.get("memory", "auto"))]
            jobs.append((await self._jobs.submit(script, [lease], inputs=inputs, **for_scheduler)).id)
            jobs.append(
                (await self._jobs.submit(script, arguments, inputs=inputs, count=workers, **given)).id
            )
            security = security_of(secret)
            with Wait(has_begun=True, deadline=time.monotonic() + timeout_s).active():
                address = await self._wait(lease, jobs, security, timeout_s)
            yield {"address": address, "security": security}

    async def _wait(self, lease: str, jobs: list[str], security: object, timeout_s: float) -> str:
        """Return the scheduler's address once all workers have joined, or all for which there is room."""
        began_s = time.monotonic()
        client = None
        address = ""
        has_warned = False
        async with AsyncExitStack() as stack:
            while True:
                scheduler, workers = [await self._tasks.show(job) for job in jobs]
                for job in (scheduler, workers):
                    async for task in self._tasks.list(submission=job.id, state="failed"):
                        raise RaftosError(f"Dask did not start: task {task.id} failed: {task.reason}")
                    if job.state in {"succeeded", "cancelled"}:
                        raise RaftosError(f"Dask did not start: task {job.id} has ended ({job.state})")
                if client is None and (address := (await self._kv.get(lease)).value.decode()):
                    client = await stack.enter_async_context(await _connect(address, security))
                joined = len(await client.nthreads()) if client else 0
                waiting = 0
                if time.monotonic() - began_s > PLACEMENT_S:
                    waiting = sum((workers.states or {}).get(each, 0) for each in ("pending", "assigned"))
                status = f"{joined} of {workers.count} Dask workers are ready"
                if cause := scheduler.waits_for or workers.waits_for or (waiting and "a free node"):
                    status += f"; the others wait for {cause}"
                is_ready = joined >= max(1, workers.count - waiting)
                if cause and joined < workers.count and (is_ready or not has_warned):
                    has_warned = True
                    warn(status)
                if is_ready:
                    return address
                if time.monotonic() - began_s > timeout_s:
                    raise Unavailable(f"after {timeout_s:g} s, {status}")
                await asyncio.sleep(POLL_S)

    async def _renew(self, lease: str, lease_s: float) -> None:
        """Renew the Dask cluster's lease until it is lost."""
        due_s = 0.0  # The response that created the lease may have been late.
        while True:
            await asyncio.sleep(due_s - time.monotonic())
            due_s = time.monotonic() + lease_s / 6
            try:
                await self._kv.touch(lease, ttl_s=lease_s)
            except NotFound:
                return warn("the Dask cluster has ended, because its lease expired; raise `lease_s`")
            except RaftosError as error:
                warn(f"cannot renew the lease of the Dask cluster: {error.message}")

    async def _release(self, lease: str, jobs: list[str]) -> None:
        """Cancel the Dask cluster's jobs, and delete its lease."""
        with suppress(Unavailable):  # The lease expires instead.
            for job in reversed(jobs):
                with suppress(Conflict):  # It has ended.
                    await self._tasks.cancel(job)
            with suppress(NotFound):
                await self._kv.delete(lease)


@normalized
class BlockingDask(Blocking):
    """`client.dask`: a Dask cluster that lasts for a block."""

    _verbs: AsyncDask

    @contextmanager
    def __call__(self, workers: int = 2, **options: Unpack[DaskOptions]) -> Iterator[Any]:
        """Start a Dask cluster, and yield a `distributed.Client` for it. See `AsyncDask`."""
        stack = AsyncExitStack()
        try:
            started = self._verbs._started(workers, options)  # noqa: SLF001
            with _distributed().Client(**self._background.run(stack.enter_async_context(started))) as client:
                yield client
        finally:
            self._background.run(stack.aclose())


def _distributed() -> Any:
    """Import `distributed`. Raises InvalidInput if it is not installed."""
    try:
        return importlib.import_module("distributed")
    except ImportError:
        raise InvalidInput("a Dask cluster needs Dask: pip install 'dask[distributed]'") from None


async def _connect(address: str, security: object) -> Any:
    """Connect to a Dask scheduler. Raises Unavailable."""
    try:
        return await _distributed().Client(
            address, security=security, asynchronous=True, set_as_default=False
        )
    except OSError as error:
        raise Unavailable(
            f"cannot reach the Dask scheduler at {address}; open the nodes' task ports"
        ) from error


def _write_script(directory: Path, packages: Sequence[str] | None) -> tuple[Path, Path]:
    """Return the script of all processes, and the archive from which it imports raftos."""
    source = (Path(catalog.__file__).parent / "scripts" / _SCRIPT).read_bytes()
    (directory / _SCRIPT).write_bytes(dependency_block(packages).encode() + source)
    return directory / _SCRIPT, archive_raftos(directory / "raftos.zip")
