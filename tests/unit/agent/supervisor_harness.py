"""A real supervisor and its client, for tests."""

from __future__ import annotations

import asyncio
import os
import signal
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from itertools import count
from pathlib import Path
from typing import Any

import psutil

from raftos.agent.output import STDOUT, Reader
from raftos.agent.supervisor import procfs
from raftos.agent.supervisor.run import Order, boot_s
from raftos.agent.supervisor_client import End, Ended, Running, SupervisorClient

LIMIT_S = 20.0


class SupervisorHarness:
    """Starts commands under a supervisor, and waits for their events."""

    def __init__(self, folder: Path, kind: str = "cgroup") -> None:
        self.folder = folder
        self.client = SupervisorClient(folder, self._on_event, kind=kind)
        self.events: dict[str, list[Running | Ended]] = {}
        self._updated = asyncio.Event()
        self._numbers = count(1)

    def _on_event(self, event: Running | Ended) -> None:
        self.events.setdefault(event.run, []).append(event)
        self._updated.set()

    def start(self, *argv: str, lease_s: float = 60.0, **settings: Any) -> str:
        run = f"{next(self._numbers)}.1"
        order = Order(
            run, list(argv), settings.pop("environment", {}), scratch=str(self.folder / "work" / run),
            output=str(self.folder / "output" / run), until_s=boot_s() + lease_s, **settings,
        )  # fmt: skip
        self.client.start(order)
        return run

    async def wait(self, what: str, condition: Callable[[], Any]) -> Any:
        """Return the condition's value once it is true."""
        deadline = time.monotonic() + LIMIT_S
        while not (found := condition()):
            assert time.monotonic() < deadline, f"{what}: {self.events}"
            self._updated.clear()
            with suppress(TimeoutError):
                async with asyncio.timeout(0.02):
                    await self._updated.wait()
        return found

    async def pid(self, run: str) -> int:
        pid: int = await self.wait(
            f"{run} runs",
            lambda: next(
                (event.pid for event in self.events.get(run, ()) if isinstance(event, Running)), None
            ),
        )
        return pid

    async def end(self, run: str) -> End:
        end: End = await self.wait(
            f"{run} ended",
            lambda: next((event.end for event in self.events.get(run, ()) if isinstance(event, Ended)), None),
        )
        return end

    async def processes(self) -> list[int]:
        """The pids of the supervisor, its guard and its last guard, each the parent of the one before."""
        supervisor = psutil.Process(await self.supervisor_pid())
        return [supervisor.pid, *(parent.pid for parent in supervisor.parents()[:2])]

    def printed(self, run: str, stream: int = STDOUT) -> bytes:
        reader = Reader(self.folder / "output" / run)
        pieces = reader.read()
        return b"".join(piece.data for piece in pieces if piece.stream == stream)

    async def supervisor_pid(self) -> int:
        """Wait for a supervisor to connect, and return its pid."""
        hello = await self.wait("a supervisor is connected", lambda: self.client.hello)
        pid: int = hello.pid
        return pid

    async def printed_pid(self, run: str) -> int:
        """Wait until a command prints a pid, and return it."""
        await self.wait(
            "it printed a pid", lambda: (self.folder / "output" / run).exists() and self.printed(run)
        )
        return int(self.printed(run))


@asynccontextmanager
async def supervised(folder: Path, kind: str = "cgroup") -> AsyncIterator[SupervisorHarness]:
    """Run a supervisor in this directory during the block, and stop it afterwards."""
    harness = SupervisorHarness(folder, kind)
    running = asyncio.create_task(harness.client.run())
    try:
        yield harness
    finally:
        hello = harness.client.hello
        running.cancel()
        await asyncio.wait([running])
        if hello is not None:
            with suppress(ProcessLookupError):
                os.kill(hello.pid, signal.SIGTERM)
            await harness.wait("the supervisor has exited", lambda: not is_alive(hello.pid))


def is_alive(pid: int) -> bool:
    """Whether the process exists and is not a zombie."""
    return (found := procfs.read_stat(pid)) is not None and found.state != "Z"
