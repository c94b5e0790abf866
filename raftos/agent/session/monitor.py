"""Tracks this node's sessions. The leader enforces deadlines and budgets; the node only warns of them."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress

from raftos.agent.attempts import Allocation
from raftos.agent.gpu_sampler import GpuSampler
from raftos.agent.instances import cpu_ms
from raftos.agent.session.runtime import SessionRuntime
from raftos.agent.supervisor_client import SupervisorClient
from raftos.errors import Conflict, RaftosError
from raftos.state.domains.sessions import SessionDetail

CHECK_S = 2.0
BUSY_GPU_RATIO = 0.05


class SessionMonitor:
    def __init__(self, supervisor: SupervisorClient, gpus: GpuSampler) -> None:
        self._supervisor = supervisor
        self._gpus = gpus
        self.running: dict[str, SessionRuntime] = {}
        """The sessions that run on this node, by run ID."""
        self.show: Callable[[str], Awaitable[SessionDetail]] | None = None
        """Reads a session from the cluster."""

    def watch(self, run: str, taken: Allocation) -> None:
        """Start tracking an attempt, if it is an interactive session."""
        if taken.session is not None and run not in self.running:
            self.running[run] = SessionRuntime(self._supervisor, run, taken)

    def forget(self, run: str) -> str:
        """Close an attempt's streams. Returns the reason if this node closed the session."""
        if (session := self.running.pop(run, None)) is None:
            return ""
        session.close()
        return "it was idle" if session.closed_idle else ""

    def find(self, session_id: str) -> SessionRuntime:
        """Return the running session with this id. Raises Conflict."""
        for session in self.running.values():
            if session.id == session_id:
                return session
        raise Conflict(f"session {session_id} is not running")

    async def check(self) -> None:
        """Sample the activity of all sessions, and update their warnings and idle timeouts."""
        if self.running:
            with suppress(TimeoutError):
                await self._sample()
                await asyncio.gather(*map(self._check, self.running.values()))

    def close(self) -> None:
        for run in list(self.running):
            self.forget(run)

    async def _sample(self) -> None:
        """Give each session its current CPU time, memory kills and GPU activity."""
        async with asyncio.timeout(CHECK_S):
            pids = await self._supervisor.pids()
        used = await asyncio.to_thread(cpu_ms, {pid: run for pid, run in pids.items() if run in self.running})
        # Samples are not matched to device numbers, so any busy or unmeasured GPU counts.
        ratios = [gpu.utilization_ratio for gpu in self._gpus.latest] or [None]
        gpus_busy = any(ratio is None or ratio > BUSY_GPU_RATIO for ratio in ratios)
        for run, session in self.running.items():
            session.sample(used.get(run, 0), self._supervisor.memory_kills.get(run, 0), gpus_busy=gpus_busy)

    async def _check(self, session: SessionRuntime) -> None:
        """Read a session's deadlines from the cluster, and check the session against them."""
        if self.show is not None:
            try:
                await session.check(await self.show(session.id))
            except RaftosError:  # Its owner cannot attach during an outage, so that is not idle time.
                session.touch()
