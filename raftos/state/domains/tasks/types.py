"""Tasks: commands scheduled on nodes, each with one accepted outcome.

| state     | assign   | start   | finish 0  | finish other | node lost | recall  | cancel     |
|-----------|----------|---------|-----------|--------------|-----------|---------|------------|
| pending   | assigned | stale   | stale     | stale        | -         | -       | cancelled  |
| assigned  | -        | running | stale     | retry        | pending   | pending | cancelled  |
| running   | -        | running | succeeded | retry        | retry     | ignored | stopping   |
| stopping  | -        | stale   | cancelled | cancelled    | cancelled | ignored | stopping   |
| ended     | -        | stale   | stale     | stale        | -         | -       | `conflict` |

`retry` means pending while the task has `retries` left (`losses`, if its node was lost), and failed after
that. `ended` stands for succeeded, failed and cancelled. `stopping` is shown as running. A stale report
changes nothing, but is not rejected: the node stops that attempt and discards it. Attempts are numbered, so a
late report names an attempt that is already over.
"""

from __future__ import annotations

from typing import Annotated, Any, ClassVar, Literal

import msgspec

from raftos.errors import InvalidInput
from raftos.levels import (
    ACTORS_SINCE,
    FORCED_CANCEL_SINCE,
    NAMES_SINCE,
    RETRY_CHANGES_SINCE,
    TASKS_SINCE,
)
from raftos.state.command import Answers, Command, Query, described
from raftos.state.compat.messages import reworded
from raftos.state.domains.access import OriginField
from raftos.state.domains.access.team_types import TeamField, check_team_field
from raftos.state.domains.tasks import job_commands
from raftos.state.domains.tasks.causes import Cause
from raftos.state.domains.tasks.default_types import GetDefaults as GetDefaults
from raftos.state.domains.tasks.default_types import SetDefaults as SetDefaults
from raftos.state.domains.tasks.default_types import TaskDefaults as TaskDefaults
from raftos.state.domains.tasks.event_types import Demand as Demand
from raftos.state.domains.tasks.event_types import TasksAssigned as TasksAssigned
from raftos.state.domains.tasks.event_types import TasksEnded as TasksEnded
from raftos.state.domains.tasks.event_types import TasksReleased as TasksReleased
from raftos.state.domains.tasks.event_types import TasksReturned as TasksReturned
from raftos.state.domains.tasks.event_types import TasksStarted as TasksStarted
from raftos.state.domains.tasks.event_types import TasksStopping as TasksStopping
from raftos.state.domains.tasks.event_types import TasksSubmitted as TasksSubmitted
from raftos.state.domains.tasks.job_commands import MAX_NAME_BYTES as MAX_NAME_BYTES
from raftos.state.domains.tasks.job_types import STEP_KEY
from raftos.state.domains.tasks.list_types import Kind as Kind
from raftos.state.domains.tasks.list_types import List as List
from raftos.state.domains.tasks.list_types import ListSubmissions as ListSubmissions
from raftos.state.domains.tasks.list_types import Page as Page
from raftos.state.domains.tasks.list_types import State as State
from raftos.state.domains.tasks.list_types import StepFailures
from raftos.state.domains.tasks.list_types import SubmissionPage as SubmissionPage
from raftos.state.domains.tasks.list_types import SubmissionRow as SubmissionRow
from raftos.state.domains.tasks.list_types import Task as Task
from raftos.state.domains.tasks.list_types import Usage as Usage
from raftos.state.domains.tasks.reference_types import CheckReferences as CheckReferences
from raftos.state.domains.tasks.reference_types import ReferencesChecked as ReferencesChecked
from raftos.state.domains.tasks.spec import (
    MAX_AFTER,
    MAX_BULK,
    MAX_COUNT,
    MAX_PRIORITY,
    MAX_TEXT_BYTES,
    MAX_TIME_MS,
    Id,
    Job,
    Spec,
    check_id,
    check_items,
    check_spec,
    defined_command,
)
from raftos.state.features import since
from raftos.state.limits import check_count, check_name, check_number

MAX_COMMAND_CHARACTERS = 200
"""A listing shortens commands to this length."""
MAX_SHOWN_ATTEMPTS = 100
"""The maximum number of a task's latest attempts that `tasks.show` returns."""


def _check_id(request: Cancel | Show) -> None:
    check_id(request.id)


def _check_bulk(command: Recall | Start | Finish | Lose | Explain) -> None:
    check_count("items", len(command.items), 1, MAX_BULK)


def _check_step(job: Job | None, key: str | None) -> None:
    """Reject a step that its key contradicts. A flow finds its steps by their keys."""
    if job is None or job.role != "step":
        return
    found = STEP_KEY.match(key or "")
    if found is None or (found["run"], found["step"]) != (job.run, job.step):
        raise InvalidInput("a step needs the key of its run; use `raftos flow run`, or omit `job.role`")


# Commands that users send


class Submit(Command, frozen=True, tag="tasks.submit"):
    """Submit a command as one task or an array.

    If `key` is already used, the existing submission is returned; `conflict` if it has another command,
    variables, directory, secrets or output folder. Rejected with `not_found` when it depends on a submission
    that does not exist, and with `limit_reached` when too many tasks are kept.
    """

    since: ClassVar[int] = TASKS_SINCE

    spec: Annotated[Spec, described("What to run.")]
    count: Annotated[
        int | None,
        described(
            "The number of tasks in the array; omit it for a single task.", minimum=1, maximum=MAX_COUNT
        ),
    ] = None
    items: Annotated[
        tuple[str, ...],
        described("One array task per item; instead of `count`.", maxItems=MAX_COUNT),
    ] = ()
    more: Annotated[
        bool, described("Keep the array open for `tasks.extend`. It cannot finish while it is open.")
    ] = False
    key: Annotated[
        str | None,
        described(
            "An idempotency key: submitting it again returns the first submission.", maxLength=MAX_TEXT_BYTES
        ),
    ] = None
    priority: Annotated[int, described("Higher priorities start first.", minimum=0, maximum=MAX_PRIORITY)] = (
        50
    )
    parallel: Annotated[
        int | None, described("The maximum number of tasks that run concurrently.", minimum=1)
    ] = None
    together: Annotated[
        int | None,
        described(
            "The gang size: this many tasks are placed together or not at all. It must divide the count.",
            minimum=1,
        ),
    ] = None
    after: Annotated[
        tuple[str, ...],
        described("Submissions that must succeed first; if one fails, so does this one.", maxItems=MAX_AFTER),
    ] = ()
    owner: Annotated[str, described("The submitter. The member sets it and ignores any given value.")] = ""
    origin: OriginField = msgspec.UNSET
    name: Annotated[
        str | msgspec.UnsetType,
        described("A name for lists and logs; by default that of the program.", maxLength=MAX_NAME_BYTES),
        since(NAMES_SINCE),
    ] = msgspec.UNSET
    team: TeamField = msgspec.UNSET

    def validate(self) -> None:
        check_team_field(self.team)
        if self.name is not msgspec.UNSET:
            check_name("name", self.name, MAX_NAME_BYTES)
        check_spec(self.spec)
        _check_step(self.spec.job, self.key)
        check_items(self.count, self.items)
        if self.key is not None:
            check_name("key", self.key, MAX_TEXT_BYTES)
        check_number("priority", self.priority, 0, MAX_PRIORITY)
        if self.parallel is not None:
            check_number("parallel", self.parallel, 1)
        check_count("submissions to wait for", len(self.after), 0, MAX_AFTER)
        for name in self.after:
            check_id(name, whole=True)
        if self.more and self.count is None and not self.items:
            raise InvalidInput("`more` is for arrays; give `count` or `items`")
        if self.together is not None:
            self._check_together(self.together)

    def _check_together(self, together: int) -> None:
        check_number("together", together, 1, MAX_COUNT)
        if (len(self.items) or self.count or 1) % together:
            raise InvalidInput(
                reworded(
                    "group_count",
                    "tasks start in groups of {size}, so the count must be a multiple of it",
                    size=together,
                )
            )
        if self.parallel is not None and self.parallel < together:
            raise InvalidInput(
                reworded(
                    "group_parallel",
                    "tasks start in groups of {size}, so `parallel` must be at least that",
                    size=together,
                )
            )


class Extend(Command, frozen=True, tag="tasks.extend"):
    """Add tasks to an array that was submitted with `more`; adding no tasks marks the array complete.

    Rejected with `not_found` if the array does not exist, and with `conflict` if the array is complete, was
    cancelled, or does not have `at` tasks because another client extended it.
    """

    since: ClassVar[int] = TASKS_SINCE

    id: Id
    at: Annotated[int | None, described("The expected current number of tasks.", minimum=1)] = None
    count: Annotated[int | None, described("The number of tasks to add.", minimum=1, maximum=MAX_COUNT)] = (
        None
    )
    items: Annotated[tuple[str, ...], described("One task is added per item.", maxItems=MAX_COUNT)] = ()
    more: Annotated[bool, described("Keep the array open for more tasks.")] = False

    def validate(self) -> None:
        check_id(self.id, whole=True)
        if self.at is not None:
            check_number("at", self.at, 1)
        check_items(self.count, self.items)


class Cancel(Command, frozen=True, tag="tasks.cancel", omit_defaults=True):
    """Cancel a submission or one task: pending tasks do not start, and running tasks are stopped.

    Rejected with `not_found` if the id is unknown, and with `conflict` if all its tasks have already ended.
    """

    since: ClassVar[int] = TASKS_SINCE

    id: Id
    force: Annotated[
        bool | msgspec.UnsetType,
        described("Kill running and stopping tasks immediately. Repeat it while the response has `more`."),
        since(FORCED_CANCEL_SINCE),
    ] = msgspec.UNSET
    by: Annotated[str, described("The caller's name; the member sets it."), since(ACTORS_SINCE)] = ""

    validate = _check_id


class Retry(Command, frozen=True, tag="tasks.retry"):
    """Retry the failed or cancelled tasks of a submission, or one task.

    One command retries a limited number of tasks. While the response has `more` set, send the command again
    with a new request id. Rejected with `not_found` if the submission or task does not exist, and with
    `conflict` if there is nothing to retry. New `needs` or a new time limit apply to the whole submission,
    which must have ended.

    If no task is failed or cancelled, it ends the waits of pending retries instead.
    """

    since: ClassVar[int] = TASKS_SINCE

    id: Id
    needs: Annotated[
        dict[str, int] | msgspec.UnsetType,
        described("New amounts of `cpu`, in thousandths of a core, and of `memory`, in bytes."),
        since(RETRY_CHANGES_SINCE),
    ] = msgspec.UNSET
    time_limit_ms: Annotated[
        int | msgspec.UnsetType, described("A new time limit.", minimum=1), since(RETRY_CHANGES_SINCE)
    ] = msgspec.UNSET

    def validate(self) -> None:
        check_id(self.id)
        for name, amount in (self.needs or {}).items():
            if name not in {"cpu", "memory"}:
                raise InvalidInput("a retry can change only the needs `cpu` and `memory`")
            check_number(name, amount, 0)
        if self.time_limit_ms is not msgspec.UNSET:
            check_number("time_limit_ms", self.time_limit_ms, 1, MAX_TIME_MS)


# Internal commands. Scheduling commands carry the proposing leader's term, and are rejected once a later
# leader has recorded its term.

Term = Annotated[int, described("The term of the leader that proposes the command.", minimum=1)]
Attempt = tuple[int, int]
"""Identifies one run of a task: the task's id, and the attempt number, counted from 1."""
Node = Annotated[str, described("The name of the node.")]


class Assignment(msgspec.Struct, frozen=True, array_like=True):
    """Tasks assigned to one node. If `start` is set, the node may run them without waiting for a separate
    `tasks.start` command.
    """

    node: str
    tasks: tuple[int, ...]
    start: bool = False


class Assign(Command, frozen=True, tag="tasks.assign"):
    """Assign pending tasks to nodes; tasks that are no longer pending are skipped."""

    since: ClassVar[int] = TASKS_SINCE
    internal: ClassVar[bool] = True

    term: Term
    nodes: Annotated[tuple[Assignment, ...], described("The assignments, by node.")]

    def validate(self) -> None:
        check_count("tasks", sum(len(each.tasks) for each in self.nodes), 1, MAX_BULK)


class Recall(Command, frozen=True, tag="tasks.recall"):
    """Unassign tasks that have not started, to rebalance them or because their node is offline."""

    since: ClassVar[int] = TASKS_SINCE
    internal: ClassVar[bool] = True

    term: Term
    items: Annotated[tuple[Attempt, ...], described("The attempts.", maxItems=MAX_BULK)]

    validate = _check_bulk


class Starting(msgspec.Struct, frozen=True, array_like=True):
    """An attempt that its node wants to run, with the ports it picked."""

    node: str
    task: int
    attempt: int
    ports: dict[str, int] = {}


class Start(Command, frozen=True, tag="tasks.start"):
    """Authorize nodes to start their assigned tasks."""

    since: ClassVar[int] = TASKS_SINCE
    internal: ClassVar[bool] = True

    term: Term
    items: Annotated[tuple[Starting, ...], described("The attempts.", maxItems=MAX_BULK)]

    validate = _check_bulk


class Ending(msgspec.Struct, frozen=True, array_like=True):
    """The outcome of an attempt.

    `exit_code` is the command's own, 128 + N after signal N, 124 after the time limit, 126 or 127 if it could
    not be run, and None if the exit was not observed. `reason` gives details, such as the last line of
    stderr. `started` is false if the node did not get as far as launching the command.
    """

    node: str
    task: int
    attempt: int
    exit_code: int | None = None
    reason: str = ""
    result: bytes = b""
    usage: Usage = Usage()
    started: bool = True
    cause: Cause | None = None
    """Ignored below `CAUSES_SINCE`, and missing from an entry of a leader that was not upgraded."""


class Finish(Command, frozen=True, tag="tasks.finish", omit_defaults=True):
    """Record the outcomes of attempts. Attempts that are no longer assigned to the node are ignored."""

    since: ClassVar[int] = TASKS_SINCE
    internal: ClassVar[bool] = True

    items: Annotated[tuple[Ending, ...], described("The attempts.", maxItems=MAX_BULK)]
    groups: Annotated[
        bool,
        described("Also end a gang if no node could start one of its tasks; false in older log entries."),
    ] = False

    validate = _check_bulk


class Lose(Command, frozen=True, tag="tasks.lose"):
    """Mark attempts as lost after their node was unresponsive for the full timeout (1.25 times the lease)."""

    since: ClassVar[int] = TASKS_SINCE
    internal: ClassVar[bool] = True

    term: Term
    node: Node
    items: Annotated[tuple[Attempt, ...], described("The attempts.", maxItems=MAX_BULK)]

    validate = _check_bulk


class Explain(Command, frozen=True, tag="tasks.explain"):
    """Record why submissions are pending; an empty reason clears it."""

    since: ClassVar[int] = TASKS_SINCE
    internal: ClassVar[bool] = True

    term: Term
    items: Annotated[tuple[tuple[int, str], ...], described("Submissions, each with its reason.")]

    validate = _check_bulk


class Settle(Command, frozen=True, tag="tasks.settle"):
    """Continue a cancellation or dependency update that was too large for one command.

    For a cancelled submission, cancel more tasks. For a finished submission, unblock or fail the submissions
    that depend on it.
    """

    since: ClassVar[int] = TASKS_SINCE
    internal: ClassVar[bool] = True

    submission: Annotated[int, described("The submission's id.")]


class Trim(Command, frozen=True, tag="tasks.trim"):
    """Delete old finished submissions, a limited number of rows per command.

    A submission is skipped if its end time has changed since this command was proposed.
    """

    since: ClassVar[int] = TASKS_SINCE
    internal: ClassVar[bool] = True

    submissions: Annotated[tuple[tuple[int, int], ...], described("Pairs of submission id and end time.")]

    def validate(self) -> None:
        check_count("submissions", len(self.submissions), 1, MAX_BULK)


# Responses to the commands that submit, cancel, retry and schedule tasks


class Submitted(msgspec.Struct, frozen=True):
    """A submission, and how many tasks it has now."""

    id: Id
    count: int


class Cancelled(msgspec.Struct, frozen=True):
    """The numbers of cancelled and stopping tasks; if `more`, the leader cancels the rest later."""

    id: Id
    cancelled: int
    stopping: int
    more: bool


class Retried(msgspec.Struct, frozen=True):
    """How many tasks are pending again, and whether there are more to retry."""

    id: Id
    count: int
    more: bool


class Done(msgspec.Struct, frozen=True):
    """The tasks that a scheduler command changed, without those it skipped because their state had
    changed.
    """

    tasks: list[int]


# Read-only queries of tasks, and their responses


class Show(Query, frozen=True, tag="tasks.show"):
    """A submission, or one task. `not_found` when there is none."""

    id: Id

    validate = _check_id


class TaskAttempt(msgspec.Struct, frozen=True):
    """One attempt; `accepted` is true if it determined the task's outcome."""

    attempt: int
    node: str
    state: State | Literal["lost"]
    accepted: bool
    exit_code: int | None
    reason: str | None
    since_ms: int


OutputNote = Literal["superseded", "replaced"]


class TaskDetail(msgspec.Struct, frozen=True, kw_only=True):
    """The details of one task, or of a whole submission.

    An array has `count` and `states`, but no attempts. It is running while any task runs, and ends as failed
    if any task failed. `env` lists only the names.
    """

    id: Id
    state: State
    node: str | None = None
    attempt: int = 0
    exit_code: int | None = None
    reason: str | None = None
    waits_for: str | None = None
    attempts: list[TaskAttempt] = []
    result: Any = None
    usage: Usage | None = None
    ports: dict[str, int] = {}
    item: str | None = None
    count: int = 1
    states: dict[str, int] | msgspec.UnsetType = msgspec.UNSET
    argv: tuple[str, ...]
    command: Annotated[
        tuple[str, ...], described("The command as its user has written it, without a job's launcher.")
    ] = ()
    job: Annotated[Job | None, described("Null for a plain command.")] = None
    env: list[str] = []
    needs: dict[str, int]
    where: dict[str, str] = {}
    output_to: Annotated[str | msgspec.UnsetType, described("The folder for its outputs.")] = msgspec.UNSET
    cancelled_by: Annotated[str | msgspec.UnsetType, described("Who cancelled it.")] = msgspec.UNSET
    exclude_nodes: tuple[str, ...] | msgspec.UnsetType = msgspec.UNSET
    priority: int
    key: str | None = None
    after: list[str] = []
    owner: str = ""
    service: str | msgspec.UnsetType = msgspec.UNSET
    principal: str | msgspec.UnsetType = msgspec.UNSET
    created_ms: int
    since_ms: int
    secrets: dict[str, str] = {}
    image: str | msgspec.UnsetType = msgspec.UNSET
    commit: str | msgspec.UnsetType = msgspec.UNSET
    kind: Kind = "task"
    name: str = ""
    preemptible: bool = False
    retry_at_ms: Annotated[
        int | msgspec.UnsetType, described("When the backoff or delay of a pending retry ends, or has ended.")
    ] = msgspec.UNSET
    has_service_lease: Annotated[
        bool | msgspec.UnsetType, described("Set for a service's task that has a lease, such as a singleton.")
    ] = msgspec.UNSET
    notify: Annotated[str | msgspec.UnsetType, described("The room for its failure notice.")] = msgspec.UNSET
    notice: Annotated[
        str | msgspec.UnsetType,
        described(
            "With `notify`: `due` until the work ends; then `posted`, `not needed` or `not posted: WHY`."
        ),
    ] = msgspec.UNSET
    submitted_by: Annotated[
        str | msgspec.UnsetType, described("The task that has submitted it with its credential.")
    ] = msgspec.UNSET
    has_outputs: Annotated[
        bool | msgspec.UnsetType, described("Set if it has stored output files, even if they are gone.")
    ] = msgspec.UNSET
    output_note: Annotated[
        OutputNote | msgspec.UnsetType,
        described(
            "Set if `output_to` kept newer files, or former outputs were deleted. `reason` has details."
        ),
    ] = msgspec.UNSET
    failures: StepFailures = msgspec.UNSET

    def __post_init__(self) -> None:
        if not self.command:  # The response of a member below `JOB_TYPES_SINCE` has neither field.
            job = self.job or job_commands.decode(self.argv)
            msgspec.structs.force_setattr(self, "job", job)
            msgspec.structs.force_setattr(self, "command", defined_command(job, self.argv))


ANSWERS: Answers = {
    Submit: Submitted,
    Extend: Submitted,
    Cancel: Cancelled,
    Retry: Retried,
    SetDefaults: TaskDefaults,
    GetDefaults: TaskDefaults,
    CheckReferences: ReferencesChecked,
    Assign: Done,
    Recall: Done,
    Start: Done,
    Finish: Done,
    Lose: Done,
    Explain: Done,
    Settle: Done,
    Trim: Done,
    Show: TaskDetail,
    List: Page,
    ListSubmissions: SubmissionPage,
}
"""Maps each command and query about tasks to its response type."""
