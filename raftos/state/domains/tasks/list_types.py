"""The queries that list tasks and submissions or return their options, and their responses."""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec

from raftos.levels import TASK_OUTPUT_SINCE
from raftos.state.command import MAX_ROWS, Query, described
from raftos.state.domains.tasks.spec import MAX_TEXT_BYTES, Id, Spec, check_id
from raftos.state.features import since
from raftos.state.limits import check_number, check_text

State = Literal["pending", "assigned", "running", "succeeded", "failed", "cancelled"]


Kind = Literal["task", "job", "step", "service", "trigger", "session"]
KindFilter = Annotated[Kind | msgspec.UnsetType, described("Only work of this kind.")]
NameFilter = Annotated[
    str | msgspec.UnsetType, described("Only work with this name.", maxLength=MAX_TEXT_BYTES)
]
OwnerFilter = Annotated[
    str | msgspec.UnsetType, described("Only the work of this owner.", maxLength=MAX_TEXT_BYTES)
]
ListedCommand = Annotated[
    str, described("The command as its user has written it: shell-quoted, and truncated to 200 characters.")
]
StepFailures = Annotated[
    str | msgspec.UnsetType,
    described("For a flow's failed step: up to ten reasons, with their items."),
]


def _check_filters(query: List | ListSubmissions) -> None:
    check_number("limit", query.limit, 1, MAX_ROWS)
    check_text("name", query.name or "", MAX_TEXT_BYTES)
    check_text("owner", query.owner or "", MAX_TEXT_BYTES)


class List(Query, frozen=True, tag="tasks.list"):
    """Tasks, the latest submission first, a page at a time."""

    state: Annotated[State | None, described("Only tasks in this state.")] = None
    node: Annotated[str | None, described("Only tasks that are on this node, or ended on it.")] = None
    id: Annotated[str | None, described("Only tasks of this submission.")] = None
    limit: Annotated[int, described("The maximum number of results.", minimum=1, maximum=MAX_ROWS)] = 100
    cursor: Annotated[str | None, described("The `cursor` of the previous page, for the next one.")] = None
    kind: KindFilter = msgspec.UNSET
    name: NameFilter = msgspec.UNSET
    owner: OwnerFilter = msgspec.UNSET

    def validate(self) -> None:
        _check_filters(self)
        if self.id is not None:
            check_id(self.id)


class ListSubmissions(Query, frozen=True, tag="tasks.submissions"):
    """Submissions, the latest first: one item for a single task or a whole array.

    A search can return a short or empty page with a cursor; continue until the cursor is null.
    """

    state: Annotated[State | None, described("Only those with a task in this state.")] = None
    search: Annotated[
        str,
        described(
            "Only those with this text in their id, name, command, items, owner or key; case is ignored.",
            maxLength=MAX_TEXT_BYTES,
        ),
    ] = ""
    limit: Annotated[int, described("The maximum number of results.", minimum=1, maximum=MAX_ROWS)] = 100
    cursor: Annotated[str | None, described("The `cursor` of the previous page, for the next one.")] = None
    kind: KindFilter = msgspec.UNSET
    name: NameFilter = msgspec.UNSET
    owner: OwnerFilter = msgspec.UNSET
    with_archived: Annotated[
        bool | msgspec.UnsetType, described("Let `name` also match work that ended over a day ago.")
    ] = msgspec.UNSET

    def validate(self) -> None:
        _check_filters(self)
        check_text("search text", self.search, MAX_TEXT_BYTES)
        if self.cursor is not None:
            check_id(self.cursor, whole=True)


class Usage(msgspec.Struct, frozen=True, omit_defaults=True):
    """Time and memory that an attempt used."""

    wall_ms: Annotated[int, described("The attempt's elapsed time.")] = 0
    cpu_ms: Annotated[int, described("CPU time, including child processes.")] = 0
    memory_mib_s: Annotated[int, described("Memory in use, in MiB, times seconds.")] = 0
    peak_memory: Annotated[int, described("Peak memory, in bytes.")] = 0
    output_bytes: Annotated[
        int, described("The size of its stdout and stderr."), since(TASK_OUTPUT_SINCE)
    ] = 0


class Task(msgspec.Struct, frozen=True):
    """A task in a listing. `since_ms` is when it entered its current state."""

    id: Id
    state: State
    node: str | None
    attempt: int
    exit_code: int | None
    reason: str | None
    since_ms: int
    command: ListedCommand
    kind: Kind = "task"
    name: str = ""
    owner: str = ""
    item: str | None = None
    waits_for: str | None = None
    usage: Annotated[Usage | None, described("What its last attempt used, once it has finished.")] = None
    each_file: Annotated[str | msgspec.UnsetType, described("The pattern of its inputs.")] = msgspec.UNSET
    output_to: Annotated[str | msgspec.UnsetType, described("The folder for its outputs.")] = msgspec.UNSET
    notify: Annotated[str | msgspec.UnsetType, described("The room for its failure notice.")] = msgspec.UNSET


class Page(msgspec.Struct, frozen=True):
    """Tasks, and the cursor of the next page, if there is one."""

    items: list[Task]
    cursor: str | None


class SubmissionRow(msgspec.Struct, frozen=True):
    """A submission as it is listed. Only an array has `states`, and only a single task has a `node`."""

    id: Id
    state: State
    node: str | None
    since_ms: int
    command: ListedCommand
    states: dict[str, int] | msgspec.UnsetType = msgspec.UNSET
    kind: Kind = "task"
    name: str = ""
    owner: str = ""
    reason: str | None = None
    waits_for: str | None = None
    blocked: Annotated[bool | msgspec.UnsetType, described("Set if its wait does not end automatically.")] = (
        msgspec.UNSET
    )
    skipped: Annotated[bool | msgspec.UnsetType, described("Set if it failed because of a dependency.")] = (
        msgspec.UNSET
    )
    failures: StepFailures = msgspec.UNSET


class SubmissionPage(msgspec.Struct, frozen=True):
    """Submissions, and the cursor of the next page, if there is one."""

    items: list[SubmissionRow]
    cursor: str | None


class GetDefinition(Query, frozen=True, tag="tasks.definition"):
    """The options that a task or array was submitted with. `not_found` when there is none."""

    id: Id

    def validate(self) -> None:
        check_id(self.id)


class TaskDefinition(msgspec.Struct, frozen=True):
    """Options for `tasks.submit`.

    Environment values may be secrets, so `env` lists only their names. `spec.env` has those that are empty or
    that raftos has set, and for one task of an array, its index.
    """

    spec: Spec
    env: list[str]
    count: Annotated[int | None, described("The number of tasks; null for a single task.")]
    items: Annotated[list[str], described("The items of the first 1,000 tasks.")]
    priority: int
    parallel: int | None
    together: int | None
    after: tuple[str, ...]
    name: str | msgspec.UnsetType = msgspec.UNSET
    program: Annotated[tuple[str, ...], described("`spec.argv` without a job's launcher.")] = ()
    team: Annotated[str | msgspec.UnsetType, described("The team that owns it.")] = msgspec.UNSET
