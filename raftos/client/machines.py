"""Nodes that run tasks: resources, processes and remote commands."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import AsyncGenerator, AsyncIterable, AsyncIterator, Mapping, Sequence

import msgspec
from msgspec import UNSET

from raftos.client.arguments import Duration, normalized, seconds
from raftos.client.blocking import Blocking, blocking
from raftos.client.core import Core
from raftos.client.options.directory import absolute_cwd
from raftos.client.unconfirmed import Unconfirmed, UnconfirmedKind, find
from raftos.client.volumes import AsyncVolumes
from raftos.levels import REFUSALS_SINCE
from raftos.rpc.machines import (
    EXECUTE,
    MAX_WAIT_MS,
    PROCESSES,
    READ,
    STOP,
    WRITE,
    Execute,
    Execution,
    ListProcesses,
    Processes,
    Read,
    Stop,
    Write,
)
from raftos.state.domains import cluster
from raftos.state.domains.agents import Agent, AgentName, Agents, Drain, Forget, Get, Undrain, list_all
from raftos.state.domains.volumes import Volume
from raftos.state.domains.volumes.removal import require_no_volumes


@normalized
class AsyncMachines:
    """`client.machines`: the nodes that run tasks, and their processes."""

    def __init__(self, core: Core) -> None:
        self._core = core

    async def list(self, *, stale: bool = False) -> Sequence[Agent]:
        """List the nodes that run tasks, by name."""
        return await list_all(lambda page: self._core.query(page, Agents, stale=stale))

    async def show(self, name: str, *, stale: bool = False) -> Agent:
        """Show one node. Raises NotFound."""
        return await self._core.query(Get(name), Agent, stale=stale)

    async def drain(
        self, name: str, *, reason: str | None = None, deadline_s: Duration | None = None
    ) -> Agent:
        """Stop scheduling new tasks on a node, and on a replacement with its name. Raises NotFound.

        Running tasks continue, but at most for `deadline_s`. They then run elsewhere, without using a retry.
        `reason` is shown wherever the drain is.
        """
        deadline_ms = None if deadline_s is None else round(seconds("deadline_s", deadline_s) * 1000)
        return await self._core.command(Drain(name, reason, deadline_ms), Agent)

    async def undrain(self, name: str) -> Agent:
        """Resume scheduling tasks on a node. Raises NotFound."""
        return await self._core.command(Undrain(name), Agent)

    async def forget(self, name: str, *, force: bool = False) -> AgentName:
        """Remove a node that is permanently offline. `force` abandons its volumes.

        Raises NotFound, and Conflict while it is alive or has volumes.
        """
        if (await self._core.query(cluster.Show(), cluster.Level)).level >= REFUSALS_SINCE:
            return await self._core.command(Forget(name, force or UNSET), AgentName)
        if not force:  # During a rolling upgrade, the member does not check this.
            require_no_volumes(name, await AsyncVolumes(self._core).list())
        return await self._core.command(Forget(name), AgentName)

    async def unconfirmed(
        self,
        kind: UnconfirmedKind | None = None,
        *,
        stopped: Sequence[str] = (),
        deleted: Sequence[Volume] = (),
    ) -> Sequence[Unconfirmed]:
        """List what may still run on nodes that are down, and the removed volumes that are not deleted yet.

        - `kind`: only `task`, `instance` or `volume`.
        - `stopped`: ids of tasks or arrays, which are listed for as long as they run on any node.
        - `deleted`: removed volumes, which are listed also if their node is no longer in the cluster.

        An instance that the cluster has given up is listed until its node returns or is removed, or its task
        expires.
        """
        return await find(self._core, kind, stopped=stopped, deleted=deleted)

    async def processes(self, node: str | None = None, *, sort: str = "cpu", limit: int = 1_000) -> Processes:
        """List up to `limit` processes per node, on one node or all, sorted by `cpu`, `memory` or `pid`."""
        return await self._core.ask(
            PROCESSES, msgspec.convert({"node": node, "sort": sort, "limit": limit}, ListProcesses)
        )

    async def execute(
        self,
        node: str,
        argv: Sequence[str],
        *,
        env: Mapping[str, str] | None = None,
        cwd: str | None = None,
        input: AsyncIterable[bytes] | None = None,  # noqa: A002 - named as in `subprocess.run`
    ) -> AsyncGenerator[Execution, None]:
        """Run a command on one node and yield its output in pages; the last has `exit_code`.

        - `node`: the node's name.
        - `argv`: the command and its arguments.
        - `env`: environment variables to add.
        - `cwd`: the working directory. A relative path is resolved at the client.
        - `input`: the command's standard input; empty by default.

        Closing the iterator stops the command. Raises NotFound, LimitReached, Unavailable.
        """
        request = Execute(
            node=node,
            argv=tuple(argv),
            env=dict(env or {}),
            cwd=absolute_cwd(cwd),
            session=secrets.token_hex(16),
        )
        session = (await self._core.ask(EXECUTE, request)).session
        writing = asyncio.create_task(self._write(node, session, input))
        after = 0
        ended = False
        try:
            while not ended:
                page = await self._core.ask(
                    READ, Read(node=node, session=session, after=after, wait_ms=MAX_WAIT_MS)
                )
                after = page.next
                ended = page.ended
                yield page
                if not ended and writing.done():
                    # Re-raise an error from sending stdin, instead of treating it as end of input.
                    writing.result()
        finally:
            writing.cancel()
            await asyncio.wait([writing])
            if not ended:
                await self._core.ask(STOP, Stop(node=node, session=session))

    async def _write(self, node: str, session: str, source: AsyncIterable[bytes] | None) -> None:
        """Send `source` to a remote command's standard input, and then close that."""
        at = 0
        if source is not None:
            async for data in source:
                end = at + len(data)
                while at < end:
                    rest = data[len(data) - (end - at) :]
                    at = (
                        await self._core.ask(WRITE, Write(node=node, session=session, at=at, data=rest))
                    ).next
        await self._core.ask(WRITE, Write(node=node, session=session, at=at, end=True))

    async def run(
        self,
        node: str,
        argv: Sequence[str],
        *,
        env: Mapping[str, str] | None = None,
        cwd: str | None = None,
        input: bytes = b"",  # noqa: A002 - named as in `subprocess.run`
    ) -> Ran:
        """Run a command on one node and return its output and exit code."""

        async def source() -> AsyncIterator[bytes]:
            yield input

        return await collect(self.execute(node, argv, env=env, cwd=cwd, input=source() if input else None))


class Ran(msgspec.Struct, frozen=True):
    """A finished command. `exit_code` is 128 + N after signal N, and None if the command was lost."""

    exit_code: int | None
    stdout: bytes
    stderr: bytes
    reason: str


async def collect(pages: AsyncIterable[Execution]) -> Ran:
    """Wait for a command to end, and return all its output."""
    printed: dict[str, list[bytes]] = {"stdout": [], "stderr": [], "gap": []}
    last: Execution | None = None
    async for last in pages:
        for piece in last.pieces:
            printed[piece.stream].append(piece.data)
    code = last.exit_code if last else None
    return Ran(code, b"".join(printed["stdout"]), b"".join(printed["stderr"]), last.reason if last else "")


class BlockingMachines(Blocking):
    """`client.machines`: the nodes that run tasks, and their processes."""

    list = blocking(AsyncMachines.list)
    show = blocking(AsyncMachines.show)
    drain = blocking(AsyncMachines.drain)
    undrain = blocking(AsyncMachines.undrain)
    forget = blocking(AsyncMachines.forget)
    unconfirmed = blocking(AsyncMachines.unconfirmed)
    processes = blocking(AsyncMachines.processes)
    run = blocking(AsyncMachines.run)
