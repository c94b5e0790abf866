"""The deadline of a wait for local members, which moves while they load or copy data."""

from __future__ import annotations

import time
from collections.abc import Iterable
from contextlib import suppress

import psutil

from raftos.common.progress import OnPhase, Phase
from raftos.dev.cluster import DevCluster
from raftos.dev.record import Member
from raftos.state.db_files import COPY_NAME

SAMPLE_S = 1.0
BUSY_BYTES_PER_S = 256 * 1024
"""Several times what probes and heartbeats make an idle member read."""


class Deadline:
    """With `on_phase`, the timeout counts from the last progress. Otherwise it is fixed."""

    def __init__(self, cluster: DevCluster, timeout_s: float, on_phase: OnPhase | None = None) -> None:
        self._cluster = cluster
        self._timeout_s = timeout_s
        self._on_phase = on_phase
        self._sampled_s = time.monotonic()
        self._read_bytes: dict[str, int] = {}
        self.at_s = self._sampled_s + timeout_s

    def has_passed(self, awaited: Iterable[Member]) -> bool:
        """`awaited` are the members whose reads count as progress."""
        now_s = time.monotonic()
        if self._on_phase is not None and now_s - self._sampled_s >= SAMPLE_S:
            busy_bytes = BUSY_BYTES_PER_S * (now_s - self._sampled_s)
            self._sampled_s = now_s
            for member in awaited:
                if self._newly_read_bytes(member) >= busy_bytes:
                    self.at_s = now_s + self._timeout_s
                    self._on_phase(self._phase_of(member))
        return now_s > self.at_s

    def _phase_of(self, member: Member) -> Phase:
        """Describe a member's reads. Before its first snapshot, they are mostly Python's imports."""
        data = self._cluster.home(member).data
        if any(data.glob("snapshots/*")) or (data / "state" / COPY_NAME).exists():
            return Phase(f"{member.name} is reading data", self._read_bytes[member.name])
        return Phase(f"{member.name} is starting")

    def _newly_read_bytes(self, member: Member) -> int:
        with suppress(psutil.Error, AttributeError):  # It has exited, or the kernel does not count I/O.
            if process := self._cluster.process(member):
                read_bytes: int = process.io_counters().read_chars
                before = self._read_bytes.get(member.name, read_bytes)
                self._read_bytes[member.name] = read_bytes
                return read_bytes - before
        return 0
