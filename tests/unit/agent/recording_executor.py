"""An executor for tests of attempts that starts no process."""

from __future__ import annotations

from raftos.agent.attempts import Allocation
from raftos.rpc.agents import Assigned


class RecordingExecutor:
    """An `Executor` that records its calls."""

    def __init__(self) -> None:
        self.done: list[tuple[object, ...]] = []

    def start(self, run: str, assigned: Assigned, taken: Allocation, until_s: float) -> None:
        self.done.append(("start", run, taken.gpus, until_s))

    def extend_leases(self, leases: dict[str, float]) -> None:
        self.done.append(("extend_leases", leases))

    def stop(self, run: str, grace_s: float) -> None:
        self.done.append(("stop", run, grace_s))

    def forget(self, run: str) -> None:
        self.done.append(("forget", run))
