"""The stored forms of a flow run, and its status.

The `Manifest` is a staged file. A run's id is the start of its SHA-256, and the key of each task has the
whole hash. The `Record`, at the key `.flows/USER/ID`, maps steps to tasks; it never determines a command.
"""

from __future__ import annotations

import hashlib
from typing import Annotated, Any, Literal

import msgspec
from msgspec import Meta

from raftos.state.domains.tasks.types import State

ID_LENGTH = 16
STEP_NAME = r"\A[\w-]{1,40}\Z"
UNSUCCESSFUL = frozenset({"failed", "cancelled", "skipped", "expired"})
ACTIVE = frozenset({"pending", "assigned", "running"})

StepState = State | Literal["skipped", "expired", "unsubmitted"]


class PlannedStep(msgspec.Struct, frozen=True):
    name: str
    after: tuple[str, ...]
    count: int | None
    arguments: dict[str, Any]
    """For `tasks.submit`."""


class Manifest(msgspec.Struct, frozen=True):
    name: str
    nonce: str
    steps: list[PlannedStep]
    """Each step follows its dependencies."""


class StepRecord(msgspec.Struct, omit_defaults=True):
    name: Annotated[str, Meta(pattern=STEP_NAME)]
    after: list[Annotated[int, Meta(ge=0)]]
    """Positions of earlier steps: names could exceed the size limit of a value."""
    count: int | None = None
    task: str | None = None
    generation: int = 0
    """How often `retry` has replaced the task."""


class Record(msgspec.Struct):
    name: str
    manifest: Annotated[str, Meta(pattern=r"\A[0-9a-f]{64}\Z")]
    created_ms: int
    steps: list[StepRecord]

    def __post_init__(self) -> None:
        if any(each >= at for at, step in enumerate(self.steps) for each in step.after):
            raise ValueError("a step precedes its dependency")

    @property
    def id(self) -> str:
        return self.manifest[:ID_LENGTH]

    @property
    def trace_id(self) -> str:
        return self.manifest[:32]

    def key_of(self, step: StepRecord) -> str:
        return f"flow/{self.manifest}/{step.name}/{step.generation}"

    def span_id(self, name: str) -> str:
        return hashlib.sha256(f"{self.manifest} {name}".encode()).hexdigest()[:16]


def step_records(manifest: Manifest) -> list[StepRecord]:
    positions = {step.name: at for at, step in enumerate(manifest.steps)}
    return [
        StepRecord(step.name, [positions[each] for each in step.after], step.count) for step in manifest.steps
    ]


class FlowStep(msgspec.Struct, frozen=True):
    """A step's status. It is `skipped` if a dependency did not succeed. Arrays have no `result` here."""

    name: str
    after: list[str]
    task: str | None
    state: StepState
    reason: str | None = None
    result: Any = None


class FlowSummary(msgspec.Struct, frozen=True):
    """A run as it is listed."""

    id: str
    name: str
    created_ms: int


class FlowRun(FlowSummary, frozen=True):
    """A run with its steps in dependency order. It is `incomplete` if some were never submitted."""

    state: Literal["running", "succeeded", "failed", "incomplete"]
    steps: list[FlowStep]
