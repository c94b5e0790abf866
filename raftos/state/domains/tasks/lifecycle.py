"""State transitions when attempts and tasks finish.

Finishing a submission's last task may affect submissions that depend on it, and a submission may have more
tasks than one command may touch. Both cases are left to `tasks.settle`, which the leader proposes until no
work remains.

| an attempt ended                              | the task becomes                                        |
|-----------------------------------------------|---------------------------------------------------------|
| with exit code 0                              | succeeded                                               |
| with another code, or at its time limit       | pending after a backoff, `retries` times; then failed   |
| unobserved, or its node could not start it    | pending immediately, `losses` times; then failed        |
| with the loss of its node, before it started  | pending immediately, without limit                      |
| unstarted with no reason: the node was full   | pending immediately, without limit                      |
| in any way but success, after its preemption  | pending immediately, without limit                      |
| in any way, after the task was cancelled      | cancelled                                               |
| unsuccessfully, in a group (`together`)       | failed, and the rest of its group is cancelled          |

A group cannot continue without one of its tasks, because the others wait for it at an address that may be
gone. So it fails as a whole, as with `mpirun` and `torchrun`, and `groups.py` restarts it as a whole: while
it has `retries` left, after a preemption, and after `tasks.retry`.
"""

from __future__ import annotations

import sqlite3
from collections import defaultdict
from collections.abc import Iterable
from typing import Literal

import msgspec

from raftos.levels import ACTORS_SINCE, GROUPS_SINCE, SERVICES_SINCE, SESSIONS_SINCE, WHOLE_ARRAYS_SINCE
from raftos.state.command import Ok, Rejected, Result
from raftos.state.compat.messages import reworded
from raftos.state.domain import Context
from raftos.state.domains.access import Origin, principals
from raftos.state.domains.agents import CONTAINERS
from raftos.state.domains.tasks import cause_rows
from raftos.state.domains.tasks.admission import Admission
from raftos.state.domains.tasks.causes import Cause, stored_mark
from raftos.state.domains.tasks.instance import InstanceOptions, SessionOptions
from raftos.state.domains.tasks.metering import meter
from raftos.state.domains.tasks.spec import (
    ASSIGNED,
    CANCELLED,
    CORE,
    FAILED,
    KILLED,
    MAX_ARRAY,
    MAX_BULK,
    NUMBER_BITS,
    PENDING,
    RUNNING,
    STOPPING,
    SUCCEEDED,
    Spec,
    agent_level,
    name_of,
    rank_of,
    task_of,
)
from raftos.state.domains.tasks.types import (
    Cancel,
    Cancelled,
    Demand,
    Done,
    Ending,
    Settle,
    TasksEnded,
    TasksReleased,
    TasksReturned,
    TasksStopping,
    Trim,
)
from raftos.state.domains.tasks.waits import failed_dependency
from raftos.state.features import required_level
from raftos.state.limits import shown
from raftos.state.tally import ROW_BYTES, STATE_BYTES

KEPT = "tasks.kept"


# Values of the column `submissions.ending`: the submission is being cancelled, is failing because a
# dependency failed, or needs no further `tasks.settle` command.
CANCELLING = 1
DOOMED = 2
SETTLED = 3


FIRST_PAUSE_MS = 1_000
MAX_PAUSE_MS = 5 * 60_000
SPREAD = 1_024
"""The number of distinct jitter values for a failed task's retry backoff. Jitter adds up to 25 % to the
backoff, so that tasks that failed together do not retry together.
"""
RELEASED_PER_COMMAND = 100
PARKED_MS = 2**52
"""A timestamp in the far future. As a task's earliest start time, it keeps the task pending until its whole
gang (tasks scheduled together) is restarted.
"""
WAIT_ENDED_MS = 1
"""The earliest start time of a retry whose wait `tasks.retry` has ended. It awaits no other node either."""
RETRY_REQUESTED = -1
"""The `failures` of a group's tasks from `tasks.retry` until its restart, which counts one failure."""


class StoredSubmission(msgspec.Struct, frozen=True, omit_defaults=True):
    """The fields of a submission that no query filters by, stored in one msgpack column."""

    spec: Spec
    priority: int = 50
    parallel: int | None = None
    together: int | None = None
    after: tuple[str, ...] = ()
    owner: str = ""
    array: bool = False
    origin: Origin | None = None
    service: InstanceOptions | None = None
    session: SessionOptions | None = None
    name: str = ""
    pauses: bool = False
    """By its spec or by the cluster's default. Only the former excludes nodes that cannot pause."""
    inherits_uid: bool = False
    """It runs under its owner's own uid, although a task submitted it (`drivers.py`)."""
    keeps_logs: bool = False
    """By its spec or by the default. Only the former excludes older nodes."""
    preemptible: bool = False
    """By its spec or by the cluster's default. Only the former excludes nodes that cannot be preempted."""
    is_exempt: bool = False
    """It needs no isolated node, although a task submitted it (`isolation.py`)."""


encode = msgspec.msgpack.Encoder().encode
decode_kept = msgspec.msgpack.Decoder(StoredSubmission).decode


def demand_of(kept: StoredSubmission) -> Demand:
    """Return the scheduling requirements (resources, labels, priority) of the stored submission `kept`."""
    spec = kept.spec
    return Demand(
        priority=kept.priority,
        needs={"cpu": CORE, **spec.needs},
        where=spec.where if spec.image is None else {**spec.where, CONTAINERS: "yes"},
        parallel=kept.parallel,
        together=kept.together,
        lost_after_ms=spec.lost_after_ms,
        ports=bool(spec.ports),
        level=max(
            agent_level(spec),
            max(SERVICES_SINCE, required_level(kept.service)) if kept.service else 0,
            SESSIONS_SINCE if kept.session else 0,
        ),
        secrets=bool(spec.secrets or spec.secret_files),
        session=kept.session is not None,
        pauses=kept.pauses,
        preemptible=kept.preemptible,
        exclude_nodes=spec.exclude_nodes,
    )


def missing(name: str) -> Rejected:
    return Rejected(
        "not_found",
        reworded(
            "no_task",
            "there is no task {id}; `raftos task ls` lists the tasks that have not expired",
            id=shown(name),
        ),
    )


def check_launch_allowed(db: sqlite3.Connection, origin: Origin | None, spec: Spec) -> Rejected | None:
    """Return a `denied` rejection if the submitter `origin` may not run the task `spec`; else None."""
    reason = "" if origin is None else principals.launch_rejection(db, origin, spec.image)
    return Rejected("denied", f"the task cannot run: {reason}") if reason else None


def check_limits(
    db: sqlite3.Connection, kept: StoredSubmission, count: int, context: Context
) -> Rejected | None:
    """Check `count` more pending tasks of a stored submission against its owner's current limits."""
    admission = Admission(db, kept.origin, context.level)
    return admission.check_work(kept.spec, kept.priority, kept.together or 1) or admission.check_queue(count)


def take_noted(noted: list[int]) -> list[int]:
    """Return the task ids that SQL statements collected in `noted`, and empty that list."""
    values = noted.copy()
    noted.clear()
    return values


def by_submission(tasks: Iterable[int]) -> Iterable[tuple[int, list[int]]]:
    """Group task ids by their submission."""
    found: defaultdict[int, list[int]] = defaultdict(list)
    for task in tasks:
        found[task >> NUMBER_BITS].append(task)
    return found.items()


def range_of(name: str) -> tuple[int, int]:
    """Return the first and last task id of `name`, which is one task (`812.3`) or a submission (`812`)."""
    task = task_of(name)
    return task, task if task & MAX_ARRAY else task | MAX_ARRAY


# Ending a task's attempt: finishing or requeuing the task, and updating its submission's counts

_COUNT_ENDED = """
UPDATE submissions SET open = open - ?1, failed = failed + ?2,
    cancelled = cancelled + ?3 + ifnull(noted(open - ?1), 0),
    ended_ms = CASE WHEN open = ?1 AND NOT growing THEN ?4 END WHERE id = ?5
"""
_ATTEMPT = f"""
SELECT state, {{cause}}, reason, failures, tasks.losses, retries, submissions.losses, ending
FROM tasks JOIN submissions ON submissions.id = tasks.id >> {NUMBER_BITS}
WHERE tasks.id = ? AND attempt = ? AND node = ? AND state IN ({ASSIGNED}, {RUNNING}, {STOPPING})
"""
_CLOSE = """
UPDATE tasks SET state = ?, since_ms = ?, exit_code = ?, reason = ?, usage = ?, losses = losses + ? WHERE id =
?
"""
_REQUEUE = f"""
UPDATE tasks SET state = {PENDING}, since_ms = ?, not_before_ms = ?, failures = failures + ?, losses = \
losses + ?
WHERE id = ?
"""
_RESTARTING = "SELECT first, last FROM task_group_restarts WHERE ? BETWEEN first AND last"
_GIVEN_UP = f"SELECT 1 FROM tasks WHERE id BETWEEN ? AND ? AND state IN ({STOPPING}, {FAILED}, {CANCELLED})"
_KEPT = "SELECT kept FROM submissions WHERE id = ?"
_STORE_ATTEMPT = """
INSERT INTO task_attempts (task, attempt, node, lost, ended_ms, exit_code, reason, usage)
VALUES (?, ?, ?, ?, ?, ?, ?, ?)
"""

_ENDS: dict[int, Literal["succeeded", "failed", "cancelled"]] = {
    SUCCEEDED: "succeeded",
    FAILED: "failed",
    CANCELLED: "cancelled",
}
Why = Literal["lost", "failed", "not_started", "recalled", "preempted"]


class Ended:
    """Collects the tasks that one command finishes or requeues.

    `flush` then updates each submission's task counts and emits its events in one batch.
    """

    def __init__(self, db: sqlite3.Connection, context: Context, *, ends_groups: bool = False) -> None:
        self._db = db
        self._context = context
        self._ended: defaultdict[tuple[int, int], list[int]] = defaultdict(list)
        self._returned: defaultdict[tuple[int, int, Why], list[int]] = defaultdict(list)
        self._ends_groups = ends_groups
        """Whether a gang (tasks scheduled together) also fails when one of its tasks could not be started."""
        self._others = 0
        """The number of tasks that the current command has cancelled because another task of their gang
        (tasks scheduled together) or array failed.
        """

    def note(self, task: int, state: int) -> None:
        """Record that `task` ended in `state`, for a later count update. Its row must already be updated."""
        self._ended[task >> NUMBER_BITS, state].append(task)

    def attempt(self, item: Ending) -> bool:
        """Requeue or end a task whose attempt failed, was lost or was stopped.

        Returns False, and changes nothing, if `item` does not match the task's current attempt and state.
        """
        query = _ATTEMPT.format(cause=cause_rows.column(self._context.level))
        row = self._db.execute(query, (item.task, item.attempt, item.node)).fetchone()
        if row is None:
            return False
        state, cause, reason, failures, losses, retries, max_losses, ending = row
        if state == ASSIGNED and item.exit_code == 0:
            return False
        item = _with_mark(item, stored_mark(cause, reason), reason)
        is_preempted = item.cause is Cause.PREEMPTED
        is_lost = item.exit_code is None or not item.started
        may_retry = is_preempted or failures < retries
        may_restart = may_retry or retries or failures == RETRY_REQUESTED
        if may_restart and not ending and self._restarts_group(item, may_retry=may_retry):
            self._store_attempt(item, lost=is_lost)
            self._requeue(item, PARKED_MS, "preempted" if is_preempted else "failed", failed=0, lost=0)
        elif state == STOPPING or ending:
            self._close(item, CANCELLED, lost=False)
        elif item.started and (group := self._group(item.task)) is not None:
            self._close(item, FAILED, lost=is_lost)
            self._end_group(item.task, *group)
        elif is_preempted:
            self._store_attempt(item, lost=True)
            self._requeue(item, 0, "preempted", failed=0, lost=0)
        elif is_lost and state == ASSIGNED and item.started:
            self._requeue(item, 0, "lost", failed=0, lost=0)
        elif not item.started and not item.reason:
            self._requeue(item, 0, "recalled", failed=0, lost=0)
        elif is_lost:
            self._lose(item, may_rerun=losses < max_losses)
        elif failures < retries:
            self._store_attempt(item, lost=False)
            pause = retry_delay_ms(self._db, item.task, failures)
            self._requeue(item, self._context.time_ms + pause, "failed", failed=1, lost=0)
        else:
            self._close(item, FAILED, lost=False)
        return True

    def _lose(self, item: Ending, *, may_rerun: bool) -> None:
        """Record a lost attempt, and requeue its task if it `may_rerun`, or else fail it."""
        self._store_attempt(item, lost=True)
        if may_rerun:
            self._requeue(item, 0, "lost" if item.started else "not_started", failed=0, lost=1)
        else:
            self._close(item, FAILED, lost=True)
            if self._ends_groups and (group := self._group(item.task)) is not None:
                self._end_group(item.task, *group)

    def _restarts_group(self, item: Ending, *, may_retry: bool) -> bool:
        """Return whether the failed task's gang (tasks scheduled together) is being restarted.

        Begins a restart if `may_retry` is set, the task had started, and no task of the gang is stopping,
        failed or cancelled.
        """
        if self._context.level < GROUPS_SINCE or (group := self._group(item.task)) is None:
            return False
        if self._db.execute(_RESTARTING, (item.task,)).fetchone():
            return True
        if not (may_retry and item.started) or self._db.execute(_GIVEN_UP, group).fetchone():
            return False
        self._db.execute("INSERT INTO task_group_restarts (first, last) VALUES (?, ?)", group)
        return True

    def _group(self, task: int) -> tuple[int, int] | None:
        """Return the first and last id of the tasks scheduled together with `task`; None if it runs alone."""
        [blob] = self._db.execute(_KEPT, (task >> NUMBER_BITS,)).fetchone()
        together = decode_kept(blob).together or 1
        first = task - rank_of(task, together)
        return None if together == 1 else (first, first + together - 1)

    def _end_group(self, task: int, first: int, last: int) -> None:
        """Cancel the tasks `first` to `last`, which were gang-scheduled with the unsuccessful `task`."""
        why = f"{name_of(task)}, with which it was placed together, did not succeed"
        # One command may cancel only about `MAX_BULK` tasks. Beyond that, the remaining tasks of a failed
        # gang (tasks scheduled together) are left to fail on their own.
        if self._others < MAX_BULK:
            self._others += sum(end_some(self._db, first, last, CANCELLED, why, self._context))

    def _store_attempt(self, item: Ending, *, lost: bool) -> None:
        """Add an ended attempt to its task's history."""
        now = self._context.time_ms
        reason = item.reason or None
        row = (item.task, item.attempt, item.node, lost, now, item.exit_code, reason, encode(item.usage))
        self._db.execute(_STORE_ATTEMPT, row)
        cause_rows.set_on_attempt(self._db, item.task, item.attempt, item.cause, self._context)
        self._context.counts[STATE_BYTES] += ROW_BYTES + len(item.reason.encode())

    def _close(self, item: Ending, state: int, *, lost: bool) -> None:
        """Give a task its final state, with the outcome of its last attempt."""
        row = (state, self._context.time_ms, item.exit_code, item.reason or None, encode(item.usage), lost)
        self._db.execute(_CLOSE, (*row, item.task))
        cause_rows.set_on_task(self._db, item.task, item.cause, self._context)
        self.note(item.task, state)

    def _requeue(self, item: Ending, not_before_ms: int, why: Why, *, failed: int, lost: int) -> None:
        """Make a task pending again, and add `failed` and `lost` to its counts."""
        self._db.execute(_REQUEUE, (self._context.time_ms, not_before_ms, failed, lost, item.task))
        self._returned[item.task >> NUMBER_BITS, not_before_ms, why].append(item.task)

    def flush(self) -> None:
        """Write the collected task outcomes to their submissions' counters, and emit the matching events."""
        context = self._context
        for (submission, not_before_ms, why), tasks in self._returned.items():
            context.emit(
                TasksReturned(str(submission), [name_of(task) for task in tasks], not_before_ms, why)
            )
        rows = []
        for (submission, state), tasks in self._ended.items():
            count = len(tasks)
            failed = count if state == FAILED else 0
            cancelled = count if state == CANCELLED else 0
            rows.append((count, failed, cancelled, context.time_ms, submission))
        self._db.executemany(_COUNT_ENDED, rows)
        for ((submission, state), tasks), left in zip(
            self._ended.items(), take_noted(context.noted), strict=True
        ):
            context.emit(TasksEnded(str(submission), [name_of(task) for task in tasks], _ENDS[state], left))
        for submission, state in self._ended:
            if state == FAILED:
                self.cancel_at_failure_limit(submission)

    def cancel_at_failure_limit(self, submission: int) -> None:
        """Cancel an array that has reached its `max_failures`."""
        open_tasks, growing, ending, _, ended_ms = self._db.execute(_FIND, (submission,)).fetchone()
        # A growing array must first get all its tasks, or a retry would succeed without the rest.
        if growing or ending or ended_ms is not None:
            return
        reason = _failure_limit_reason(self._db, submission)
        if reason and self._others < MAX_BULK:
            cancelled, stopping, _ = cancel_submission(
                self._db, submission, open_tasks, reason, self._context
            )
            self._others += cancelled + stopping
        elif reason:  # This command has changed enough rows, so `tasks.settle` cancels them.
            self._db.execute(_ENDING, (CANCELLING, self._context.time_ms, submission))


def _with_mark(item: Ending, mark: Cause | None, reason: str) -> Ending:
    """Return the outcome of an attempt that the cluster may have preempted or killed, with this `reason`."""
    if mark is Cause.PREEMPTED:
        return msgspec.structs.replace(item, exit_code=None, reason=reason, started=True, cause=mark)
    return msgspec.structs.replace(item, reason=reason, cause=mark) if mark else item


def _failure_limit_reason(db: sqlite3.Connection, submission: int) -> str | None:
    """Return the `reason` for cancelling an array that has reached its `max_failures`, or None."""
    failed, blob = db.execute("SELECT failed, kept FROM submissions WHERE id = ?", (submission,)).fetchone()
    limit = decode_kept(blob).spec.max_failures
    return f"its array reached --max-failures {limit}" if limit and failed >= limit else None


def retry_delay_ms(db: sqlite3.Connection, task: int, failures: int) -> int:
    """Return the delay that the task's submission has set, or else the backoff."""
    [blob] = db.execute(_KEPT, (task >> NUMBER_BITS,)).fetchone()
    delay_ms = decode_kept(blob).spec.retry_delay_ms
    return pause_ms(task, failures) if delay_ms is None else delay_ms


def pause_ms(task: int, failures: int) -> int:
    """Return the retry backoff of a failed task: 1 second, doubling up to 5 minutes, plus jitter."""
    pause = min(FIRST_PAUSE_MS << min(failures, 20), MAX_PAUSE_MS)
    return pause + pause * (task * 2_654_435_761 % SPREAD) // (4 * SPREAD)


# Cancelling tasks, and unblocking or failing the submissions that depend on a finished submission

_FIND = "SELECT open, growing, ending, failed + cancelled, ended_ms FROM submissions WHERE id = ?"
_STATE = "SELECT state FROM tasks WHERE id = ?"
_TO_END = f"""
SELECT id, state, node FROM tasks INDEXED BY tasks_open
WHERE id BETWEEN ? AND ? AND state < {SUCCEEDED} AND state < {STOPPING} ORDER BY id LIMIT ?
"""
_STOP = f"UPDATE tasks SET state = {STOPPING}, since_ms = ? WHERE id = ?"
_TO_KILL = f"""
SELECT id, node FROM tasks INDEXED BY tasks_open
WHERE id BETWEEN ? AND ? AND state < {SUCCEEDED} AND state = {STOPPING} AND reason IS NOT ?
ORDER BY id LIMIT ?
"""
_END = "UPDATE tasks SET state = ?, since_ms = ?, reason = ?, node = NULL WHERE id = ?"
_ENDING = """
UPDATE submissions SET ending = ?1, growing = 0, ended_ms = CASE WHEN open = 0 THEN ?2 END WHERE id = ?3
"""
_SETTLED = """
UPDATE submissions SET ending = 3, ended_ms = ifnull(ended_ms, CASE WHEN open = 0 THEN ?1 END) WHERE id = ?2
"""
_WAITING = "SELECT submission FROM task_after WHERE waits_for = ? ORDER BY submission LIMIT ?"
_DROP_DEPENDENCY = "DELETE FROM task_after WHERE waits_for = ? AND submission = ?"
_RELEASE = (
    "UPDATE submissions SET waits = waits - 1 + ifnull(noted(waits - 1), 0) WHERE id = ? AND ending = 0"
)
_DOOM = "UPDATE submissions SET ending = 2, growing = 0, explained = ? WHERE id = ? AND ending = 0"
_MARK_PARTIAL = "UPDATE submissions SET is_partial = 1 WHERE id = ? AND growing"
_SUBMISSION_CANCELLED_BY = "UPDATE submissions SET cancelled_by = ifnull(cancelled_by, ?) WHERE id = ?"
_TASKS_CANCELLED_BY = f"UPDATE tasks SET cancelled_by = ? WHERE id BETWEEN ? AND ? AND state < {STOPPING}"
_EXPLAINED = "SELECT explained FROM submissions WHERE id = ?"


def apply_cancel(db: sqlite3.Connection, command: Cancel, context: Context) -> Result:
    """Cancel a submission or one task. With `force`, its running tasks are killed."""
    first, last = range_of(command.id)
    submission = first >> NUMBER_BITS
    row = db.execute(_FIND, (submission,)).fetchone()
    found = db.execute(_STATE, (first,)).fetchone() if first == last else row
    if row is None or found is None:
        return missing(command.id)
    open_tasks, _, _, _, ended_ms = row
    has_ended = found[0] >= SUCCEEDED if first == last else ended_ms is not None
    if has_ended:
        return Rejected("conflict", f"{command.id} has ended; there is nothing to cancel")
    if first != last:
        if context.level >= ACTORS_SINCE:
            db.execute(_SUBMISSION_CANCELLED_BY, (command.by, submission))
        done = Cancelled(command.id, *cancel_submission(db, submission, open_tasks, "cancelled", context))
    else:
        first, last = _leave_restart(db, first, context)
        done = Cancelled(command.id, *_cancel_tasks(db, first, last, command.by, context), more=False)
    if command.force:
        killed = _kill_some(db, first, last, context)
        done = msgspec.structs.replace(done, stopping=killed, more=done.more or killed == MAX_BULK)
    return Ok(done)


def _leave_restart(db: sqlite3.Connection, task: int, context: Context) -> tuple[int, int]:
    """End the restart of a task's group, if any. Returns the first and last task to cancel with it."""
    group = db.execute(_RESTARTING, (task,)).fetchone() if context.level >= GROUPS_SINCE else None
    if group is None:
        return task, task
    db.execute("DELETE FROM task_group_restarts WHERE first = ?", (group[0],))
    return group[0], group[1]


def _cancel_tasks(
    db: sqlite3.Connection, first: int, last: int, by: str, context: Context
) -> tuple[int, int]:
    if context.level >= ACTORS_SINCE:
        db.execute(_TASKS_CANCELLED_BY, (by, first, last))
    return end_some(db, first, last, CANCELLED, "cancelled", context)


def _kill_some(db: sqlite3.Connection, first: int, last: int, context: Context) -> int:
    """Mark up to `MAX_BULK` stopping tasks as killed, and return how many."""
    by_node: defaultdict[str, list[str]] = defaultdict(list)
    rows = db.execute(_TO_KILL, (first, last, KILLED, MAX_BULK)).fetchall()
    for task, node in rows:
        db.execute("UPDATE tasks SET reason = ? WHERE id = ?", (KILLED, task))
        cause_rows.set_on_task(db, task, Cause.KILLED, context)
        by_node[node].append(name_of(task))
    for node, tasks in by_node.items():
        context.emit(TasksStopping(node, tasks, force=True))
    return len(rows)


def cancel_submission(
    db: sqlite3.Connection, submission: int, open_tasks: int, reason: str, context: Context
) -> tuple[int, int, bool]:
    """Cancel an unfinished submission.

    Returns the numbers of tasks that were cancelled and that are being stopped, and whether more may remain
    for a later command.
    """
    first = submission << NUMBER_BITS
    _mark_if_partial(db, submission, context)
    db.execute(_ENDING, (CANCELLING, context.time_ms, submission))
    if not open_tasks:
        context.emit(TasksEnded(str(submission), [], "cancelled", 0))
    cancelled, stopping = end_some(db, first, first | MAX_ARRAY, CANCELLED, reason, context)
    more = cancelled + stopping == MAX_BULK
    if not more:
        db.execute(_SETTLED, (context.time_ms, submission))
    return cancelled, stopping, more


def _mark_if_partial(db: sqlite3.Connection, submission: int, context: Context) -> None:
    """Before a submission is closed, record whether it still awaits tasks, which it can then never get."""
    if context.level >= WHOLE_ARRAYS_SINCE:
        db.execute(_MARK_PARTIAL, (submission,))


def end_some(
    db: sqlite3.Connection, first: int, last: int, state: int, reason: str, context: Context
) -> tuple[int, int]:
    """End up to `MAX_BULK` tasks with ids from `first` to `last`.

    Unstarted tasks move to the final `state`, and running tasks are marked as stopping. Returns the number of
    each.
    """
    ended = Ended(db, context)
    now = context.time_ms
    stopping: defaultdict[str, list[str]] = defaultdict(list)
    rows = db.execute(_TO_END, (first, last, MAX_BULK)).fetchall()
    meter(db, [task for task, at, _ in rows if at == RUNNING], context)
    for task, at, node in rows:
        if at == RUNNING:
            db.execute(_STOP, (now, task))
            stopping[node].append(name_of(task))
        else:
            db.execute(_END, (state, now, reason, task))
            ended.note(task, state)
    for node, tasks in stopping.items():
        context.emit(TasksStopping(node, tasks))
    ended.flush()
    stopping_count = sum(map(len, stopping.values()))
    return len(rows) - stopping_count, stopping_count


def apply_settle(db: sqlite3.Connection, command: Settle, context: Context) -> Result:
    """Continue to end a submission's tasks, or release or fail the submissions that wait for it."""
    submission = command.submission
    row = db.execute(_FIND, (submission,)).fetchone()
    if row is None:
        return missing(str(submission))
    _, _, ending, unsuccessful, ended_ms = row
    if ending in {CANCELLING, DOOMED}:
        state = CANCELLED
        reason = _failure_limit_reason(db, submission) or "cancelled"
        if ending == DOOMED:
            state = FAILED
            reason = db.execute(_EXPLAINED, (submission,)).fetchone()[0]
        first = submission << NUMBER_BITS
        if sum(end_some(db, first, first | MAX_ARRAY, state, reason, context)) < MAX_BULK:
            db.execute(_SETTLED, (context.time_ms, submission))
    elif ended_ms is not None:
        for (waiting,) in db.execute(_WAITING, (submission, RELEASED_PER_COMMAND)).fetchall():
            db.execute(_DROP_DEPENDENCY, (submission, waiting))
            if unsuccessful or ending:
                _mark_if_partial(db, waiting, context)
                db.execute(_DOOM, (failed_dependency(submission), waiting))
                continue
            db.execute(_RELEASE, (waiting,))
            if take_noted(context.noted) == [0]:
                context.emit(TasksReleased(str(waiting)))
    return Ok(Done([]))


# Deleting old submissions

_TRIMMABLE = """
SELECT length(kept) FROM submissions WHERE id = ?1 AND ended_ms = ?2
    AND NOT EXISTS (SELECT 1 FROM task_after WHERE waits_for = ?1)
"""
_OLD_ATTEMPTS = """
SELECT task, attempt, length(CAST(ifnull(reason, '') AS BLOB)) FROM task_attempts
WHERE task BETWEEN ? AND ? LIMIT ?
"""
_OLD_TASKS = """
SELECT id, ifnull(length(item), 0) + ifnull(length(result), 0) FROM tasks WHERE id BETWEEN ? AND ? LIMIT ?
"""
_DROP_ATTEMPT = "DELETE FROM task_attempts WHERE task = ? AND attempt = ?"
_DROP_TASK = "DELETE FROM tasks WHERE id = ?"
_FEWER = "UPDATE submissions SET count = count - ? WHERE id = ?"
_DROP = "DELETE FROM submissions WHERE id = ?"


def apply_trim(db: sqlite3.Connection, command: Trim, context: Context) -> Result:
    """Delete finished submissions and their tasks, up to `MAX_BULK` rows."""
    left = MAX_BULK
    for submission, ended_ms in command.submissions:
        found = db.execute(_TRIMMABLE, (submission, ended_ms)).fetchone()
        if found is None:
            continue
        left -= _drop_rows(db, submission, left, context)
        if left <= 0:
            break
        db.execute(_DROP, (submission,))
        context.counts[STATE_BYTES] -= ROW_BYTES + found[0]
    return Ok(Done([]))


def _drop_rows(db: sqlite3.Connection, submission: int, limit: int, context: Context) -> int:
    """Delete up to `limit` rows of a submission, attempts before tasks; return how many were deleted."""
    first = submission << NUMBER_BITS
    attempts = db.execute(_OLD_ATTEMPTS, (first, first | MAX_ARRAY, limit)).fetchall()
    db.executemany(_DROP_ATTEMPT, [row[:2] for row in attempts])
    tasks = db.execute(_OLD_TASKS, (first, first | MAX_ARRAY, limit - len(attempts))).fetchall()
    db.executemany(_DROP_TASK, [row[:1] for row in tasks])
    db.execute(_FEWER, (len(tasks), submission))
    rows = len(attempts) + len(tasks)
    context.counts[KEPT] -= len(tasks)
    context.counts[STATE_BYTES] -= ROW_BYTES * rows + sum(row[-1] for row in (*attempts, *tasks))
    return rows
