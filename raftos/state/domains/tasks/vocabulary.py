"""Tasks: commands that run on the machine that suits them, each with one accepted outcome.

| state     | assign   | start   | finish 0  | finish other | node lost | recall  | cancel     |
|-----------|----------|---------|-----------|--------------|-----------|---------|------------|
| pending   | assigned | stale   | stale     | stale        | -         | -       | cancelled  |
| assigned  | -        | running | stale     | again        | pending   | pending | cancelled  |
| running   | -        | running | succeeded | again        | again     | refused | stopping   |
| stopping  | -        | stale   | cancelled | cancelled    | cancelled | refused | stopping   |
| ended     | -        | stale   | stale     | stale        | -         | -       | `conflict` |

`again` is pending, while the task has `retries` left (or, where its node was lost, `losses`), and failed
after that. `ended` stands for succeeded, failed and cancelled. `stopping` is shown as running. What is stale
changes nothing and is answered, not refused: the node ends that attempt and forgets it. Every attempt has a
number, so whatever comes late names one that is over.
"""

from __future__ import annotations

from typing import Annotated, Any, ClassVar, Literal

import msgspec

from raftos.errors import InvalidInput
from raftos.levels import TASK_OUTPUT_SINCE, TASKS_SINCE
from raftos.state.command import MAX_ROWS, Answers, Command, Event, Query, described
from raftos.state.domains.tasks.spec import (
    MAX_AFTER,
    MAX_BULK,
    MAX_COUNT,
    MAX_PRIORITY,
    MAX_TEXT_BYTES,
    Id,
    Spec,
    check_id,
    check_items,
    check_spec,
)
from raftos.state.features import since
from raftos.state.limits import check_count, check_name, check_number


def _check_id(request: Cancel | Retry | Show) -> None:
    check_id(request.id)


def _check_bulk(command: Recall | Start | Finish | Lose | Explain) -> None:
    check_count("items", len(command.items), 1, MAX_BULK)


# Commands of users


class Submit(Command, frozen=True, tag="tasks.submit"):
    """Have a command run, once or as an array of tasks.

    With a `key` that is taken, the answer is the submission that has it, and nothing else happens.
    Rejected with `not_found` when it is to run after a submission that is not there, and with `limit_reached`
    when too many tasks are kept.
    """

    since: ClassVar[int] = TASKS_SINCE

    spec: Annotated[Spec, described("What to run.")]
    count: Annotated[
        int | None,
        described("So many tasks, as an array; a lone one without it.", minimum=1, maximum=MAX_COUNT),
    ] = None
    items: Annotated[
        tuple[str, ...],
        described("A task for each of them, as an array; instead of `count`.", maxItems=MAX_COUNT),
    ] = ()
    more: Annotated[
        bool, described("The array is not complete: `tasks.extend` brings more. It does not end before.")
    ] = False
    key: Annotated[
        str | None,
        described(
            "Taken once: submitted again, the first submission is the answer.", maxLength=MAX_TEXT_BYTES
        ),
    ] = None
    priority: Annotated[int, described("Higher ones are placed first.", minimum=0, maximum=MAX_PRIORITY)] = 50
    parallel: Annotated[int | None, described("At most so many of them run at once.", minimum=1)] = None
    together: Annotated[
        int | None,
        described("So many are placed at once or none; the count is a multiple of it.", minimum=1),
    ] = None
    after: Annotated[
        tuple[str, ...],
        described("Only once these submissions succeeded; if one fails, this fails too.", maxItems=MAX_AFTER),
    ] = ()
    owner: Annotated[
        str, described("Who submits it. The member that is asked fills it in, whatever was given.")
    ] = ""

    def validate(self) -> None:
        check_spec(self.spec)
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
            raise InvalidInput(f"{together} are placed together, so the count has to be a multiple of that")
        if self.parallel is not None and self.parallel < together:
            raise InvalidInput(f"{together} are placed together, so at least as many have to run at once")


class Extend(Command, frozen=True, tag="tasks.extend"):
    """Add tasks to an array that was submitted with `more`; without any, say that it is complete.

    Rejected with `not_found` when it is not there, `conflict` when it is complete or was cancelled, or does
    not have `at` tasks: somebody else extends it too.
    """

    since: ClassVar[int] = TASKS_SINCE

    id: Id
    at: Annotated[int | None, described("The number of tasks it has before.", minimum=1)] = None
    count: Annotated[int | None, described("So many tasks.", minimum=1, maximum=MAX_COUNT)] = None
    items: Annotated[tuple[str, ...], described("A task for each of them.", maxItems=MAX_COUNT)] = ()
    more: Annotated[bool, described("The array is still not complete.")] = False

    def validate(self) -> None:
        check_id(self.id, whole=True)
        if self.at is not None:
            check_number("at", self.at, 1)
        check_items(self.count, self.items)


class Cancel(Command, frozen=True, tag="tasks.cancel"):
    """End a submission or one task: what waits does not start, what runs is told to stop.

    Rejected with `not_found` when it is not there, `conflict` when all of it has ended.
    """

    since: ClassVar[int] = TASKS_SINCE

    id: Id

    validate = _check_id


class Retry(Command, frozen=True, tag="tasks.retry"):
    """Run again what failed or was cancelled, of a submission or one task.

    A bounded step: while the answer says `more`, send the next one under a new request id.
    Rejected with `not_found` when it is not there, `conflict` when nothing of it failed or was cancelled.
    """

    since: ClassVar[int] = TASKS_SINCE

    id: Id

    validate = _check_id


# Commands of members. A planner's carry the term of its leader, and are refused once a later one leads.

Term = Annotated[int, described("The term of the leader that proposes it.", minimum=1)]
Attempt = tuple[int, int]
"""A task and the number of one of its attempts, from 1."""
Node = Annotated[str, described("The name of the machine.")]


class Assignment(msgspec.Struct, frozen=True, array_like=True):
    """Tasks for one node; with `start` they are its to run at once, without `tasks.start`."""

    node: str
    tasks: tuple[int, ...]
    start: bool = False


class Assign(Command, frozen=True, tag="tasks.assign"):
    """Give pending tasks to nodes; those that are not pending any more stay what they are."""

    since: ClassVar[int] = TASKS_SINCE
    internal: ClassVar[bool] = True

    term: Term
    nodes: Annotated[tuple[Assignment, ...], described("The nodes, with what each is given.")]

    def validate(self) -> None:
        check_count("tasks", sum(len(each.tasks) for each in self.nodes), 1, MAX_BULK)


class Recall(Command, frozen=True, tag="tasks.recall"):
    """Take back what was assigned and has not started: for another node, or because this one is away."""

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
    """Let nodes run what was assigned to them: only once this was applied they may."""

    since: ClassVar[int] = TASKS_SINCE
    internal: ClassVar[bool] = True

    term: Term
    items: Annotated[tuple[Starting, ...], described("The attempts.", maxItems=MAX_BULK)]

    validate = _check_bulk


class Usage(msgspec.Struct, frozen=True, omit_defaults=True):
    """Time and memory that an attempt used."""

    wall_ms: Annotated[int, described("How long it ran.")] = 0
    cpu_ms: Annotated[int, described("Processor time of it and all it started.")] = 0
    memory_mib_s: Annotated[int, described("Memory in use, in MiB, times seconds.")] = 0
    peak_memory: Annotated[int, described("The most memory it had, in bytes.")] = 0
    output_bytes: Annotated[
        int, described("The size of its stdout and stderr."), since(TASK_OUTPUT_SINCE)
    ] = 0


class Ending(msgspec.Struct, frozen=True, array_like=True):
    """How an attempt ended.

    `exit_code` is the command's, 128 + N after signal N, 124 after the time limit, 126 or 127 where it could
    not be run; None when nobody saw its end. `reason` says more, such as the last line of stderr. Where
    `started` is false the node could not even try.
    """

    node: str
    task: int
    attempt: int
    exit_code: int | None = None
    reason: str = ""
    result: bytes = b""
    usage: Usage = Usage()
    started: bool = True


class Finish(Command, frozen=True, tag="tasks.finish", omit_defaults=True):
    """Record how attempts ended; those that are not the node's any more change nothing."""

    since: ClassVar[int] = TASKS_SINCE
    internal: ClassVar[bool] = True

    items: Annotated[tuple[Ending, ...], described("The attempts.", maxItems=MAX_BULK)]
    groups: Annotated[
        bool,
        described("A group also ends with one of it that no machine could start; entries of before say no."),
    ] = False

    validate = _check_bulk


class Lose(Command, frozen=True, tag="tasks.lose"):
    """Give up attempts whose node was silent for longer than they may run without the cluster."""

    since: ClassVar[int] = TASKS_SINCE
    internal: ClassVar[bool] = True

    term: Term
    node: Node
    items: Annotated[tuple[Attempt, ...], described("The attempts.", maxItems=MAX_BULK)]

    validate = _check_bulk


class Explain(Command, frozen=True, tag="tasks.explain"):
    """Note why submissions wait, each with its sentence; an empty one takes it back."""

    since: ClassVar[int] = TASKS_SINCE
    internal: ClassVar[bool] = True

    term: Term
    items: Annotated[tuple[tuple[int, str], ...], described("Submissions, each with its sentence.")]

    validate = _check_bulk


class Settle(Command, frozen=True, tag="tasks.settle"):
    """Go on with what one command cannot do at once.

    The submission was cancelled: end more of its tasks. It ended: let those that wait for it begin, or fail.
    """

    since: ClassVar[int] = TASKS_SINCE
    internal: ClassVar[bool] = True

    submission: Annotated[int, described("Its number.")]


class Trim(Command, frozen=True, tag="tasks.trim"):
    """Drop submissions that ended long ago, each with the end that was seen, or some of their tasks."""

    since: ClassVar[int] = TASKS_SINCE
    internal: ClassVar[bool] = True

    submissions: Annotated[tuple[tuple[int, int], ...], described("Numbers, and when each ended.")]

    def validate(self) -> None:
        check_count("submissions", len(self.submissions), 1, MAX_BULK)


# Answers

State = Literal["pending", "assigned", "running", "succeeded", "failed", "cancelled"]


class Submitted(msgspec.Struct, frozen=True):
    """A submission, and how many tasks it has now."""

    id: Id
    count: int


class Cancelled(msgspec.Struct, frozen=True):
    """How many tasks will not start any more, and how many are told to stop; `more` follow by themselves."""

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
    """The tasks that a command of a member changed; the others had moved on."""

    tasks: list[int]


# Queries


class Show(Query, frozen=True, tag="tasks.show"):
    """A submission, or one task. `not_found` when there is none."""

    id: Id

    validate = _check_id


class List(Query, frozen=True, tag="tasks.list"):
    """Tasks, the latest submission first, a page at a time."""

    state: Annotated[State | None, described("Only those in this state.")] = None
    node: Annotated[str | None, described("Only those that are, or ended, on this node.")] = None
    id: Annotated[str | None, described("Only those of this submission.")] = None
    limit: Annotated[int, described("The most to list.", minimum=1, maximum=MAX_ROWS)] = 100
    cursor: Annotated[str | None, described("The `cursor` of the page before, for the next one.")] = None

    def validate(self) -> None:
        check_number("limit", self.limit, 1, MAX_ROWS)
        if self.id is not None:
            check_id(self.id)


class TaskAttempt(msgspec.Struct, frozen=True):
    """One attempt; `accepted` says that the task's outcome is its."""

    attempt: int
    node: str
    state: State | Literal["lost"]
    accepted: bool
    exit_code: int | None
    reason: str | None
    since_ms: int


class Task(msgspec.Struct, frozen=True):
    """A task as it is listed. `since_ms` is when it came into its state."""

    id: Id
    state: State
    node: str | None
    attempt: int
    exit_code: int | None
    reason: str | None
    since_ms: int
    command: Annotated[str, described("What runs, as a shell takes it; 200 characters of it.")]


class TaskDetail(msgspec.Struct, frozen=True, kw_only=True):
    """One task, or a submission as a whole.

    Of an array there are `count`, `states` and no attempts; its state is that of its latest part: running
    while any runs, failed if any failed. Of `env` there are the names alone.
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
    env: list[str] = []
    needs: dict[str, int]
    where: dict[str, str] = {}
    priority: int
    key: str | None = None
    after: list[str] = []
    owner: str = ""
    created_ms: int
    since_ms: int


class Page(msgspec.Struct, frozen=True):
    """Tasks, and the cursor of the next page, if there is one."""

    items: list[Task]
    cursor: str | None


# Events. Each names many tasks; those of nodes have the node as their subject, the others the submission.


class Demand(msgspec.Struct, frozen=True, omit_defaults=True):
    """The demands of a submission, as a planner has to know them."""

    priority: int = 50
    needs: dict[str, int] = {}
    where: dict[str, str] = {}
    parallel: int | None = None
    together: int | None = None
    lost_after_ms: int | None = None
    ports: bool = False
    level: int = TASKS_SINCE
    """The feature level that a node needs."""


class TasksSubmitted(Event, frozen=True, tag="tasks.submitted"):
    """Tasks were added to a submission: `count` of them, from the number `first` on."""

    id: str
    first: int
    count: int
    waits: bool
    """For other submissions: `tasks.released` follows."""
    demand: Demand


class TasksReleased(Event, frozen=True, tag="tasks.released"):
    """All that a submission waited for has succeeded."""

    id: str


class TasksAssigned(Event, frozen=True, tag="tasks.assigned"):
    """Tasks were given to a node; if `started`, it may run them at once."""

    node: str
    tasks: list[str]
    attempts: list[int]
    started: bool


class TasksStarted(Event, frozen=True, tag="tasks.started"):
    """A node may run these."""

    node: str
    tasks: list[str]


class TasksStopping(Event, frozen=True, tag="tasks.stopping"):
    """A node has to end these: they were cancelled."""

    node: str
    tasks: list[str]


class TasksReturned(Event, frozen=True, tag="tasks.returned"):
    """Tasks are pending again: their node was lost, they failed and are retried, or they were taken back.

    None is placed before `not_before_ms`, in cluster time.
    """

    id: str
    tasks: list[str]
    not_before_ms: int
    why: Literal["lost", "failed", "not_started", "recalled", "retried"]
    demand: Demand | None = None
    """Of those that are retried by somebody: their submission may have ended, and been forgotten."""


class TasksEnded(Event, frozen=True, tag="tasks.ended"):
    """Tasks came to their end; `open` are left of the submission."""

    id: str
    tasks: list[str]
    state: Literal["succeeded", "failed", "cancelled"]
    open: int


ANSWERS: Answers = {
    Submit: Submitted,
    Extend: Submitted,
    Cancel: Cancelled,
    Retry: Retried,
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
}
"""The answer to each command and query."""
