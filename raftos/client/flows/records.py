"""The stored forms of a flow run, and its status.

The `Manifest` is a staged file. A run's id is the start of its SHA-256, and the key of each task has the
whole hash. The `RunRecord`, at the key `.flows/OWNER/ID`, maps steps to tasks, and determines no command.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from typing import Annotated, Any
from urllib.parse import unquote

import msgspec
from msgspec import Meta

from raftos.client.jobs.plans import UpdatePlan
from raftos.client.jobs.stored_inputs import StoredRequest
from raftos.client.secrets import secret_paths, secret_variables
from raftos.launcher.layout import escape
from raftos.state.domains.tasks.flow_types import ACTIVE as ACTIVE
from raftos.state.domains.tasks.flow_types import KEY_PREFIX as KEY_PREFIX
from raftos.state.domains.tasks.flow_types import UNSUCCESSFUL as UNSUCCESSFUL
from raftos.state.domains.tasks.flow_types import RunState as RunState
from raftos.state.domains.tasks.flow_types import StepState as StepState
from raftos.state.domains.tasks.job_types import Batch, Recipe

ID_LENGTH = 16
PASSED_PREFIX = "FLOW_ENV_"
"""Precedes a step's variable in the trigger's task, so that it does not affect that task."""
STEP_NAME = r"\A[\w-]{1,40}\Z"

Sha256 = Annotated[str, Meta(pattern=r"\A[0-9a-f]{64}\Z")]


def record_key(owner: str, run: str) -> str:
    return f"{KEY_PREFIX}{escape(owner)}/{run}"


def owner_in(key: str) -> str:
    """Return the name of the owner in the key of a run's record."""
    return unquote(key.removeprefix(KEY_PREFIX).partition("/")[0])


class PlannedStep(msgspec.Struct, frozen=True, omit_defaults=True):
    name: str
    after: tuple[str, ...]
    count: int | None
    arguments: dict[str, Any]
    """For `tasks.submit`."""
    digest: str = ""
    """A hash of all that determines the step's results, except its items and the tasks before it."""
    item_digests: tuple[str, ...] = ()
    """A hash of each item with its own inputs."""
    source: str | None = None
    """The step whose result has the items."""
    template: tuple[str, ...] = ()
    """With `source`: the command as it was written, against which the items are validated."""
    stored: StoredRequest | None = None
    """The stored inputs whose versions are not fixed yet. A run's manifest has none."""
    is_plain_job: bool = False
    """It is a trigger's script, which gets no more access than any other job."""
    passed_variables: tuple[str, ...] = ()
    """The variables whose values only the trigger's task has, because other users may read a manifest."""
    trigger_task: str | None = None
    """The trigger's task that has the step's events or alarms, for the same reason."""
    updates: bool = False
    script_sha256: str = ""
    each_file: str = ""
    """Its pattern, once `stored` is fixed."""
    recipe: Recipe | None = None
    batch: Batch | None = None
    plan: UpdatePlan | None = None
    """With `updates`: why the items run or do not."""


class Manifest(msgspec.Struct, frozen=True, omit_defaults=True):
    name: str
    nonce: str
    steps: list[PlannedStep]
    """Each step follows its dependencies."""
    reuse: str | None = None
    """The id of the run whose unchanged tasks are used."""


class DriverSecrets(msgspec.Struct, frozen=True):
    """The `Spec` fields of a task that submits steps: it can pass on only the secrets that it names."""

    secrets: dict[str, str]
    secret_files: dict[str, str]

    @classmethod
    def of(cls, steps: Sequence[PlannedStep]) -> DriverSecrets:
        """Collect the secrets that these steps name."""
        fields = []
        for key, parse in (("secrets", secret_variables), ("secret_files", secret_paths)):
            names = {name for step in steps for name in parse(step.arguments.get(key, ())).values()}
            fields.append({f"FLOW_SECRET_{at}": name for at, name in enumerate(sorted(names))})
        return cls(*fields)

    @property
    def names(self) -> set[str]:
        return {*self.secrets.values(), *self.secret_files.values()}


class StepRecord(msgspec.Struct, omit_defaults=True):
    name: Annotated[str, Meta(pattern=STEP_NAME)]
    after: list[Annotated[int, Meta(ge=0)]]
    """Positions of earlier steps: names could exceed the size limit of a value."""
    count: int | None = None
    task: str | None = None
    generation: int = 0
    """How often `retry` has replaced the task."""
    source: str | None = None
    reused: Sha256 | None = None
    """The staged list that has, for each item, a task of an earlier run or null. `task` and `count` then
    cover only the nulls. A step without items has an empty list.
    """

    @property
    def is_submitted(self) -> bool:
        return bool(self.task or self.reused)


class RunRecord(msgspec.Struct, omit_defaults=True):
    name: str
    manifest: Sha256
    created_ms: int
    steps: list[StepRecord]
    succeeded: bool = False
    """Saved by a client that saw the end, because the record outlasts the tasks and their files."""
    driver: DriverSecrets | None = None
    """None if only a client can submit the steps."""
    cancelled: bool = False
    """The steps that have no task are cancelled, until the run is resumed or retried."""

    def __post_init__(self) -> None:
        if any(each >= at for at, step in enumerate(self.steps) for each in step.after):
            raise ValueError("a step precedes its dependency")

    @property
    def id(self) -> str:
        return self.manifest[:ID_LENGTH]

    @property
    def trace_id(self) -> str:
        return self.manifest[:32]

    @property
    def driver_name(self) -> str:
        return f"flow-{self.id}"

    def key_of(self, step: StepRecord) -> str:
        """Return the idempotency key of a step's task."""
        reused = f"/{step.reused[:ID_LENGTH]}" if step.reused else ""
        return f"flow/{self.manifest}/{step.name}/{step.generation}{reused}"

    def span_id(self, name: str) -> str:
        """Derive the id of a trace span from the run and the span's name."""
        return hashlib.sha256(f"{self.manifest} {name}".encode()).hexdigest()[:16]


def step_records(manifest: Manifest) -> list[StepRecord]:
    """Return the initial records of a manifest's steps, without tasks."""
    positions = {step.name: at for at, step in enumerate(manifest.steps)}
    return [
        StepRecord(step.name, [positions[each] for each in step.after], step.count, source=step.source)
        for step in manifest.steps
    ]


def has_steps(record: RunRecord, manifest: Manifest) -> bool:
    """Whether a record matches its manifest. Reuse, a retry and items from a result resize an array."""
    if record.driver not in (None, DriverSecrets.of(manifest.steps)):
        return False
    planned = step_records(manifest)
    return len(record.steps) == len(planned) and all(
        (step.name, step.after, step.source) == (plan.name, plan.after, plan.source)
        and (step.count == plan.count or plan.source or (step.reused and (manifest.reuse or step.generation)))
        for step, plan in zip(record.steps, planned, strict=True)
    )


class FlowStep(msgspec.Struct, frozen=True):
    """A step's status. It is `skipped` if a dependency did not succeed. Arrays have no `result` here."""

    name: str
    after: list[str]
    task: str | None
    state: StepState
    reason: str | None = None
    result: Any = None


class _OfTeam(msgspec.Struct, frozen=True, kw_only=True):
    team: str | None = None


class FlowSummary(_OfTeam, frozen=True):
    """A run as it is listed. It is `incomplete` if some steps were never submitted.

    It is `cancelled` if a step was cancelled and none has failed.
    Only a list has the state `expired`: the outcome is no longer known. `team` is None for a person's run.
    """

    id: str
    name: str
    created_ms: int
    state: RunState


class FlowRun(FlowSummary, frozen=True):
    """A run with its steps in dependency order."""

    steps: list[FlowStep]


class ScheduledRun(FlowRun, frozen=True):
    """The run of a trigger. With `update`, `plan` says why its items run or do not."""

    plan: UpdatePlan | None
