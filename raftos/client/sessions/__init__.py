"""Interactive sessions: `client.sessions`."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import AsyncGenerator, AsyncIterable, AsyncIterator, Mapping, Sequence
from contextlib import aclosing, suppress
from functools import partial
from typing import Any

import msgspec

from raftos.client.arguments import Duration, normalized, optional_seconds, seconds
from raftos.client.blocking import Blocking, blocking, blocking_handle
from raftos.client.core import Core
from raftos.client.machines import Ran, collect
from raftos.client.options.spec import AccessOption, check_port_names
from raftos.client.outages import Wait
from raftos.client.secrets import secret_variables
from raftos.client.sessions import transfer
from raftos.client.sessions.streams import AsyncPortForward, AsyncSessionStream, PortForward, SessionStream
from raftos.client.tasks import AsyncTasks
from raftos.errors import Conflict, InvalidInput, NotEnabled, NotFound
from raftos.rpc.machines import Execution
from raftos.rpc.sessions import DISCONNECT, DisconnectStream, TerminalSize
from raftos.state.domains.sessions import (
    ExtendSession,
    ListSessions,
    OpenSession,
    SessionDetail,
    SessionPage,
    ShowSession,
)
from raftos.state.domains.tasks.instance import APP_PORT, App
from raftos.state.domains.tasks.spec import Spec, check_spec
from raftos.state.limits import check_number

POLL_S = 0.2
START_S = 120.0
CLOSE_S = 15.0


@normalized
class AsyncSessions:
    """`client.sessions`: shells, notebooks and desktops with a reserved share of a node."""

    def __init__(self, core: Core) -> None:
        self._core = core

    async def open(
        self,
        *,
        cpu: float | str | None = None,
        memory: int | str | None = None,
        gpu: int | None = None,
        needs: Mapping[str, int] | None = None,
        where: Mapping[str, str] | None = None,
        env: Mapping[str, str] | None = None,
        ports: Sequence[str] = (),
        app: App = "shell",
        duration_s: Duration = 4 * 3600,
        idle_s: Duration = 0,
        unenforced: bool = False,
        secrets: Sequence[str] = (),
        access: AccessOption = "none",
    ) -> SessionDetail:
        """Queue a session, by default with 1 core and 1 GiB.

        - `ports`: the names of ports that `forward` can reach.
        - `app`: `jupyter` or `desktop` starts that app beside the shell, on the port `app`.
        - `duration_s`: how long the session lasts, unless it is extended.
        - `idle_s`: close it after this long without activity; 0 means never.
        - `unenforced`: allow nodes without kernel limits or private uids.

        `TaskOptions` explains the other arguments. Raises Conflict if no node could ever run it,
        InvalidInput, Denied.
        """
        # `normalized` has moved `cpu`, `memory` and `gpu` into `needs`.
        check_port_names(ports)
        command = OpenSession(
            needs=dict(needs or {}),
            where=dict(where or {}),
            env=dict(env or {}),
            ports=tuple(ports),
            app=app,
            duration_ms=round(seconds("duration_s", duration_s) * 1000),
            idle_ms=round(seconds("idle_s", idle_s) * 1000),
            unenforced=unenforced,
            secrets=secret_variables(secrets) or msgspec.UNSET,
            access=msgspec.UNSET if access == "none" else access,
        )
        return await self._core.command(command, SessionDetail)

    async def show(self, session: str) -> SessionDetail:
        """Show a session. Raises NotFound."""
        return await self._core.query(ShowSession(session), SessionDetail)

    async def list(self, *, closed: bool = False, stale: bool = False) -> Sequence[SessionDetail]:
        """List open sessions, the latest first; with `closed`, also recently closed ones."""
        items = []
        cursor = None
        while True:
            page = await self._core.query(ListSessions(closed, cursor=cursor), SessionPage, stale=stale)
            items += page.items
            if (cursor := page.cursor) is None:
                return items

    async def wait_running(self, session: str, *, timeout_s: Duration | None = None) -> SessionDetail:
        """Wait until a session has a node. Raises Conflict if it is closed, TimeoutError."""
        async with asyncio.timeout(optional_seconds("timeout_s", timeout_s)):
            with Wait().active():
                while (found := await self.show(session)).state == "pending":  # noqa: ASYNC110
                    await asyncio.sleep(POLL_S)
        if found.state != "running":
            raise Conflict(f"session {session} is {found.state}: {found.reason or 'open a new one'}")
        return found

    async def extend(self, session: str, duration_s: Duration) -> SessionDetail:
        """Add to the duration of your session. Raises NotFound, Denied, Conflict, LimitReached."""
        return await self._core.command(
            ExtendSession(session, round(seconds("duration_s", duration_s) * 1000)), SessionDetail
        )

    async def close(self, session: str) -> SessionDetail:
        """Kill a session's processes. It stays `closing` while its node is down. Raises NotFound, Denied."""
        await self.show(session)
        tasks = AsyncTasks(self._core)
        with suppress(Conflict, TimeoutError):
            await tasks.cancel(session)
            async with asyncio.timeout(CLOSE_S):
                await tasks.wait(session)
        return await self.show(session)

    async def attach(
        self, session: str, *, columns: int = 80, rows: int = 24, term: str = "xterm-256color"
    ) -> AsyncSessionStream:
        """Wait for your session to start, and connect to its terminal. Raises NotFound, Denied, Conflict.

        The result is a context manager with `read`, `write`, `resize` and `close`.
        """
        return await self._connect(session, size=TerminalSize(columns, rows), term=term)

    async def forward(self, session: str, port: str = APP_PORT, *, local_port: int = 0) -> AsyncPortForward:
        """Forward a local port, by default a free one, to a named port of your session. Raises as `attach`.

        It waits up to two minutes for an app. The result is a context manager with `port`, `url` and `close`.
        """
        check_number("local_port", local_port, 0, 65_535)
        found = await self.wait_running(session)
        if port not in found.ports:
            raise NotFound(
                f"session {session} has no port {port!r}; it has {', '.join(found.ports) or 'none'}"
            )
        path = ""
        if port == APP_PORT and found.app != "shell":
            async with await self._connect(session, port=port) as stream:
                path = stream.login_path
        else:
            with suppress(Conflict):  # Checks the owner without opening a connection.
                await self._core.ask(DISCONNECT, DisconnectStream(id=session, stream=""))
        forward = AsyncPortForward(self._core, session, port)
        await forward.listen(local_port, path)
        return forward

    async def execute(
        self,
        session: str,
        argv: Sequence[str],
        *,
        input: AsyncIterable[bytes] | None = None,  # noqa: A002 - named as in `subprocess.run`
    ) -> AsyncGenerator[Execution, None]:
        """Run a command in your session and yield its output in pages; the last has `exit_code`.

        Closing the iterator stops the command. Raises as `attach`, and InvalidInput.
        """
        if isinstance(argv, str):
            raise InvalidInput("pass the command as a list of arguments, not as one string")
        check_spec(Spec(tuple(argv)))
        stream = await self._connect(session, argv=tuple(argv))
        async with aclosing(stream.pages(input)) as pages:
            async for page in pages:
                yield page

    async def run(self, session: str, argv: Sequence[str], *, input: bytes = b"") -> Ran:  # noqa: A002
        """Run a command in your session, and return its output and exit code. Raises as `execute`."""

        async def source() -> AsyncIterator[bytes]:
            yield input

        return await collect(self.execute(session, argv, input=source()))

    async def upload(self, session: str, local: str | os.PathLike[str], path: str) -> None:
        """Copy a file or tree into your session, like `cp -rp`. `path` may be relative to its home."""
        await transfer.upload(partial(self.execute, session), os.fspath(local), path)

    async def download(self, session: str, path: str, local: str | os.PathLike[str]) -> None:
        """Copy a file or tree out of your session, like `cp -rp`. `path` may be relative to its home."""
        await transfer.download(partial(self.execute, session), path, os.fspath(local))

    async def ssh(self, session: str) -> AsyncSessionStream:
        """Start `sshd` in your session, for one connection as the user `session`. Raises as `attach`."""
        return await self._connect(session, ssh=True)

    async def _connect(self, session: str, **fields: Any) -> AsyncSessionStream:
        """Wait for a session to run, and open a stream to it, retrying while it starts."""
        await self.wait_running(session)
        deadline = time.monotonic() + START_S
        while True:
            try:
                return await AsyncSessionStream.connect(self._core, session, **fields)
            except NotEnabled:
                raise
            except Conflict:
                await self.wait_running(session)
                if time.monotonic() > deadline:
                    raise
            await asyncio.sleep(POLL_S)


class BlockingSessions(Blocking):
    """`client.sessions`: shells, notebooks and desktops with a reserved share of a node."""

    open = blocking(AsyncSessions.open)
    show = blocking(AsyncSessions.show)
    list = blocking(AsyncSessions.list)
    wait_running = blocking(AsyncSessions.wait_running)
    extend = blocking(AsyncSessions.extend)
    close = blocking(AsyncSessions.close)
    run = blocking(AsyncSessions.run)
    upload = blocking(AsyncSessions.upload)
    download = blocking(AsyncSessions.download)
    ssh = blocking_handle(AsyncSessions.ssh, SessionStream)
    attach = blocking_handle(AsyncSessions.attach, SessionStream)
    forward = blocking_handle(AsyncSessions.forward, PortForward)
