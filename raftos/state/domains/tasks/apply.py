"""The state machine functions that apply the commands to submit, assign, start and finish tasks.

A scheduler command can name hundreds of tasks, so each common state transition (listed in `types.py`) runs as
one `executemany`. To find which rows changed, the statements call `noted(id)`, a custom SQL function that
appends its argument to a Python list.
"""

from __future__ import annotations

import sqlite3
from collections import defaultdict
from collections.abc import Sequence

import msgspec

from raftos.levels import (
    CAUSES_SINCE,
    DRIVER_UID_SINCE,
    NAMES_SINCE,
    PAUSE_REASON_SINCE,
    SAME_REQUEST_SINCE,
    TASK_OUTPUT_SINCE,
    WHOLE_ARRAYS_SINCE,
)
from raftos.state.command import Ok, Rejected, Result, encode_compact
from raftos.state.compat.messages import reworded
from raftos.state.domain import Context, deposed
from raftos.state.domains.access import Origin, principals, team_work
from raftos.state.domains.access.team_work import WorkOwner
from raftos.state.domains.agents.former_names import exclusion_rejection
from raftos.state.domains.tasks import cause_rows, notices, owners, parts
from raftos.state.domains.tasks.admission import Admission
from raftos.state.domains.tasks.causes import UNREACHABLE, Cause, classify
from raftos.state.domains.tasks.defaults import KEEPS_LOGS, PAUSES, PREEMPTIBLE
from raftos.state.domains.tasks.drivers import inherits_uid
from raftos.state.domains.tasks.instance import InstanceOptions, SessionOptions
from raftos.state.domains.tasks.isolation import confine
from raftos.state.domains.tasks.lifecycle import (
    KEPT,
    Ended,
    StoredSubmission,
    by_submission,
    check_launch_allowed,
    check_limits,
    decode_kept,
    demand_of,
    encode,
    missing,
    take_noted,
)
from raftos.state.domains.tasks.metering import meter
from raftos.state.domains.tasks.naming import identity_of, stored_key
from raftos.state.domains.tasks.outputs import check_destination, note_failures, store_outputs
from raftos.state.domains.tasks.owners import LaunchCheck
from raftos.state.domains.tasks.repeats import check_repeat
from raftos.state.domains.tasks.spec import (
    ASSIGNED,
    MAX_ARRAY,
    MAX_TIME_MS,
    NUMBER_BITS,
    PENDING,
    RUNNING,
    SUCCEEDED,
    Spec,
    name_of,
)
from raftos.state.domains.tasks.types import (
    Assign,
    Done,
    Ending,
    Explain,
    Extend,
    Finish,
    Lose,
    Recall,
    Start,
    Submit,
    Submitted,
    TasksAssigned,
    TasksEnded,
    TasksReturned,
    TasksStarted,
    TasksSubmitted,
)
from raftos.state.limits import shown
from raftos.state.tally import ROW_BYTES, STATE_BYTES

# Commands that submit tasks, or add tasks to an existing task array

_BY_KEY = "SELECT id, count FROM submissions WHERE key = ?"
_ENDED = "SELECT open = 0 AND NOT growing AND failed + cancelled = 0, ending FROM submissions WHERE id = ?"
_INSERT = """
INSERT INTO submissions (
    failed, cancelled, ending, id, count, open, growing, waits, retries, losses, created_ms, key, kept{}
) VALUES (0, 0, 0, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?{})
"""
_NEW = _INSERT.format("", "")
_NEW_OWNED = _INSERT.format(", principal", ", ?")
_NEW_NAMED = _INSERT.format(", principal, kind, name, owner", ", ?, ?, ?, ?")
_NEW_TASK = """
INSERT INTO tasks (id, state, attempt, token, since_ms, not_before_ms, failures, losses, item)
VALUES (?, 0, 0, 0, ?, 0, 0, 0, ?)
"""
_WAIT = "INSERT INTO task_after (waits_for, submission) VALUES (?, ?)"
_GROWING = "SELECT count, open, growing, ending, waits, kept FROM submissions WHERE id = ?"
_GROW = """
UPDATE submissions SET count = count + ?1, open = open + ?1, growing = ?2,
    ended_ms = CASE WHEN open + ?1 = 0 AND NOT ?2 THEN ?3 END WHERE id = ?4
"""


def apply_callers_submit(db: sqlite3.Connection, command: Submit, context: Context) -> Result:
    """Apply a client's submission, as a team's if it is for one."""
    caller = WorkOwner(command.owner, principals.caller_of(command.origin))
    owner = team_work.owner_of(db, caller, command.team)
    if isinstance(owner, Rejected):
        return owner
    if owner is caller:
        return apply_submit(db, command, context)
    if rejected := (
        owners.reject_foreign(db, owner.origin, command.spec)
        or _reject_inherited_key(db, command.key, owner.origin)
    ):
        return rejected
    return apply_submit(db, msgspec.structs.replace(command, owner=owner.name, origin=owner.origin), context)


def _reject_inherited_key(db: sqlite3.Connection, key: str | None, team: Origin) -> Rejected | None:
    """Reject a key that would return the task of a removed team with the same name."""
    if key is None:
        return None
    row = db.execute(
        "SELECT principal FROM submissions WHERE key = ?", (stored_key(db, key, team),)
    ).fetchone()
    if row is None or row[0] == principals.number_of(db, team.principal):
        return None
    return Rejected("denied", f"the key {shown(key)} is in use; choose another key")


def apply_submit(
    db: sqlite3.Connection,
    command: Submit,
    context: Context,
    *,
    service: InstanceOptions | None = None,
    session: SessionOptions | None = None,
    is_triggered: bool = False,
) -> Result:
    """Store a submission and its pending tasks, or return the one that has its idempotency key."""
    origin = None if command.origin is msgspec.UNSET else command.origin
    key = command.key and stored_key(db, command.key, origin)
    if key is not None and (known := db.execute(_BY_KEY, (key,)).fetchone()):
        known_id, known_count = known
        if context.level >= SAME_REQUEST_SINCE and (rejected := check_repeat(db, known_id, command.spec)):
            return rejected
        return Ok(Submitted(str(known_id), known_count))
    is_array = command.count is not None or bool(command.items)
    count = len(command.items) or command.count or 1
    waits_for = _unfinished_dependencies(db, command.after, context)
    if isinstance(waits_for, Rejected):
        return waits_for
    if rejected := _check_task_quota(count, context) or _check_rights(db, origin, command.spec):
        return rejected
    # Stored work keeps running, even if its excluded node is unknown. The client has checked a flow's steps.
    is_stored = is_triggered or service is not None or parts.is_step(key)
    if not is_stored and (rejected := exclusion_rejection(db, command.spec.exclude_nodes, context.level)):
        return rejected
    admission = Admission(db, origin, context.level)
    # The planner decides how many instances a service has. Those over a limit stay pending, and say why.
    if service is None and (
        rejected := admission.check_work(command.spec, command.priority, command.together or 1)
        or admission.check_queue(count)
    ):
        return rejected
    spec = command.spec
    number = context.revision
    is_exempt = False
    if origin is not None:
        origin = principals.bind(db, origin, context)
        spec, is_exempt = confine(db, spec, origin, context)
    kept = StoredSubmission(
        spec=spec,
        priority=admission.capped(command.priority),
        parallel=command.parallel,
        together=command.together,
        after=command.after,
        owner=command.owner,
        array=is_array,
        origin=origin,
        service=service,
        session=session,
        name=command.name or "",
        pauses=_pauses(spec, context),
        inherits_uid=origin is not None
        and context.level >= DRIVER_UID_SINCE
        and inherits_uid(db, command, origin),
        keeps_logs=spec.keep_logs or bool(context.counts.get(KEEPS_LOGS)),
        preemptible=not (service or session) and _is_preemptible(spec, context),
        is_exempt=is_exempt,
    )
    _insert(db, command, kept, key, count, waits_for, context)
    notices.add(db, kept, command.key, context)
    first = 1 if is_array else 0
    _add_tasks(db, number, first, count, command.items, context)
    context.emit(TasksSubmitted(str(number), first, count, bool(waits_for), demand_of(kept)))
    return Ok(Submitted(str(number), count))


def _check_rights(db: sqlite3.Connection, origin: Origin | None, spec: Spec) -> Rejected | None:
    """Reject a spec that its owner may not run, or whose outputs or notice it may not write."""
    return (
        check_launch_allowed(db, origin, spec)
        or check_destination(db, origin, spec)
        or notices.room_rejection(db, origin, spec.notify)
    )


def _insert(
    db: sqlite3.Connection,
    command: Submit,
    kept: StoredSubmission,
    key: str | None,
    count: int,
    waits_for: list[int],
    context: Context,
) -> None:
    """Insert the row of a new submission, and its dependencies."""
    number = context.revision
    origin = kept.origin
    blob = encode_compact(kept)
    counts = (count, count, command.more, len(waits_for), kept.spec.retries, kept.spec.losses)
    row = (number, *counts, context.time_ms, key, blob)
    if context.level >= NAMES_SINCE:
        db.execute(_NEW_NAMED, (*row, origin and origin.number, *identity_of(kept, command.key), kept.owner))
    elif origin is None:
        db.execute(_NEW, row)
    else:
        db.execute(_NEW_OWNED, (*row, origin.number))
    db.executemany(_WAIT, [(each, number) for each in waits_for])
    context.counts[STATE_BYTES] += ROW_BYTES + len(blob)


def _unfinished_dependencies(
    db: sqlite3.Connection, names: Sequence[str], context: Context
) -> list[int] | Rejected:
    """Return the named submissions that have not succeeded, each once. Rejects an unknown one."""
    unfinished = []
    for number in dict.fromkeys(map(int, names)):
        row = db.execute(_ENDED, (number,)).fetchone()
        if row is None:
            return missing(str(number))
        all_succeeded, ending = row
        # An array that was cancelled before its last part may have only successful tasks.
        if not all_succeeded or (ending and context.level >= WHOLE_ARRAYS_SINCE):
            unfinished.append(number)
    return unfinished


def _pauses(spec: Spec, context: Context) -> bool:
    """Return whether a task pauses when its lease ends, by its spec or the cluster's default."""
    if spec.on_disconnect is not None:
        return spec.on_disconnect == "pause"
    # The leases of sessions, and of services other than singletons, do not end.
    return bool(context.counts.get(PAUSES)) and spec.lost_after_ms != MAX_TIME_MS


def _is_preemptible(spec: Spec, context: Context) -> bool:
    return bool(context.counts.get(PREEMPTIBLE)) if spec.preemptible is None else spec.preemptible


def apply_extend(db: sqlite3.Connection, command: Extend, context: Context) -> Result:
    """Add tasks to an open array, and close it unless `more` is set."""
    number = int(command.id)
    row = db.execute(_GROWING, (number,)).fetchone()
    if row is None:
        return missing(command.id)
    before, left, growing, ending, waits, blob = row
    if ending or not growing:
        return Rejected("conflict", f"the array {command.id} is complete; submit the rest as another one")
    if command.at not in {None, before}:
        return Rejected(
            "conflict",
            reworded(
                "array_raced",
                "the array {id} already has {count} tasks, because another client is extending it",
                id=command.id,
                count=before,
            ),
        )
    count = len(command.items) or command.count or 0
    if before + count > MAX_ARRAY:
        return Rejected(
            "limit_reached", f"an array has at most {MAX_ARRAY} tasks; submit the rest as another one"
        )
    kept = decode_kept(blob)
    if rejected := _check_task_quota(count, context) or check_launch_allowed(db, kept.origin, kept.spec):
        return rejected
    if count and (rejected := check_limits(db, kept, count, context)):
        return rejected
    db.execute(_GROW, (count, command.more, context.time_ms, number))
    if count:
        _add_tasks(db, number, before + 1, count, command.items, context)
        context.emit(TasksSubmitted(str(number), before + 1, count, bool(waits), demand_of(kept)))
    elif not left and not command.more:
        context.emit(TasksEnded(command.id, [], "succeeded", 0))
    Ended(db, context).cancel_at_failure_limit(number)
    return Ok(Submitted(command.id, before + count))


def _check_task_quota(count: int, context: Context) -> Rejected | None:
    if context.counts[KEPT] + count <= context.most[KEPT]:
        return None
    return Rejected(
        "limit_reached",
        reworded(
            "task_limit",
            "{count} tasks are stored, and the limit is {limit}; wait for finished tasks to "
            "expire after a day, or raise the quota `tasks.kept`",
            count=context.counts[KEPT],
            limit=context.most[KEPT],
        ),
    )


def _add_tasks(
    db: sqlite3.Connection, submission: int, first: int, count: int, items: Sequence[str], context: Context
) -> None:
    """Insert `count` pending tasks into a submission, numbered from `first`."""
    at = submission << NUMBER_BITS | first
    now = context.time_ms
    blobs = [item.encode() for item in items]
    db.executemany(_NEW_TASK, [(at + n, now, blobs[n] if blobs else None) for n in range(count)])
    context.counts[KEPT] += count
    context.counts[STATE_BYTES] += ROW_BYTES * count + sum(map(len, blobs))


# Assigning tasks to nodes and starting them

_ASSIGN = f"""
UPDATE tasks SET state = ifnull(noted(id), ifnull(noted(attempt + 1), ?1)), attempt = attempt + 1,
    token = ?2, node = ?3, since_ms = ?4, exit_code = NULL, reason = NULL, ports = NULL, usage = NULL
WHERE id = ?5 AND state = {PENDING}
"""
_RECALL = f"""
UPDATE tasks SET state = ifnull(noted(id), {PENDING}), since_ms = ?1, not_before_ms = 0
WHERE id = ?2 AND attempt = ?3 AND state = {ASSIGNED}
"""
_START = f"""
UPDATE tasks SET state = ifnull(noted(id), {RUNNING}), since_ms = ?1, ports = ?2
WHERE id = ?3 AND attempt = ?4 AND node = ?5 AND state IN ({ASSIGNED}, {RUNNING})
"""


def apply_assign(db: sqlite3.Connection, command: Assign, context: Context) -> Result:
    """Assign pending tasks to nodes as new attempts, and return those that were assigned."""
    if rejected := deposed(command.term, context):
        return rejected
    noted = context.noted
    token = context.revision
    now = context.time_ms
    changed: list[int] = []
    check = LaunchCheck(db, context)
    for node, tasks, start in map(msgspec.structs.astuple, command.nodes):
        check.cancel_forbidden(node, tasks)
        state = RUNNING if start else ASSIGNED
        db.executemany(_ASSIGN, [(state, token, node, now, task) for task in tasks])
        if noted:
            assigned = noted[::2]
            attempts = noted[1::2]
            context.emit(TasksAssigned(node, [name_of(task) for task in assigned], attempts, start))
            changed += assigned
            noted.clear()
    return Ok(Done(changed))


def apply_recall(db: sqlite3.Connection, command: Recall, context: Context) -> Result:
    """Make assigned tasks that have not started pending again."""
    if rejected := deposed(command.term, context):
        return rejected
    db.executemany(_RECALL, [(context.time_ms, *item) for item in command.items])
    recalled = take_noted(context.noted)
    for submission, tasks in by_submission(recalled):
        context.emit(TasksReturned(str(submission), [name_of(task) for task in tasks], 0, "recalled"))
    return Ok(Done(recalled))


def apply_start(db: sqlite3.Connection, command: Start, context: Context) -> Result:
    """Mark assigned tasks as running, and cancel those that their owner may no longer run."""
    if rejected := deposed(command.term, context):
        return rejected
    rows = [
        (context.time_ms, encode(item.ports) if item.ports else None, item.task, item.attempt, item.node)
        for item in command.items
    ]
    check = LaunchCheck(db, context)
    for item in command.items:
        check.cancel_forbidden(item.node, (item.task,))
    db.executemany(_START, rows)
    started = take_noted(context.noted)
    nodes = {item.task: item.node for item in command.items}
    by_node: defaultdict[str, list[str]] = defaultdict(list)
    for task in started:
        by_node[nodes[task]].append(name_of(task))
    for node, tasks in by_node.items():
        context.emit(TasksStarted(node, tasks))
    return Ok(Done(started))


# Recording how each attempt to run a task ended: success, failure, or the loss of its node

_SUCCEED = f"""
UPDATE tasks SET state = ifnull(noted(id), {SUCCEEDED}), since_ms = ?1, exit_code = 0, usage = ?2,
    result = ?3, reason = NULL
WHERE id = ?4 AND attempt = ?5 AND node = ?6 AND state = {RUNNING}
"""
_SET_REASON = "UPDATE tasks SET reason = ? WHERE id = ?"


def apply_finish(db: sqlite3.Connection, command: Finish, context: Context) -> Result:
    """Record the reported outcomes of attempts, and end or requeue their tasks."""
    endings = {item.task: _with_cause(item, context) for item in command.items}
    endings |= {item.task: item for item in store_outputs(db, endings.values(), context)}
    meter(db, endings.values(), context)
    successes = [item for item in endings.values() if item.exit_code == 0]
    db.executemany(
        _SUCCEED,
        [
            (context.time_ms, encode(item.usage), item.result or None, item.task, item.attempt, item.node)
            for item in successes
        ],
    )
    succeeded = take_noted(context.noted)
    context.counts[STATE_BYTES] += sum(len(endings[task].result) for task in succeeded)
    ended = Ended(db, context, ends_groups=command.groups)
    for task in succeeded:
        ended.note(task, SUCCEEDED)
        item = endings.pop(task)
        was_paused = item.cause is Cause.PAUSED and context.level >= PAUSE_REASON_SINCE
        was_dropped = item.cause is Cause.RESULT_DROPPED and context.level >= TASK_OUTPUT_SINCE
        if was_paused or was_dropped or item.cause in {Cause.SUPERSEDED, Cause.REPLACED}:
            db.execute(_SET_REASON, (item.reason, task))
            cause_rows.set_on_task(db, task, item.cause, context)
    unsuccessful = [item for item in endings.values() if ended.attempt(item)]
    ended.flush()
    note_failures(db, unsuccessful, context)
    return Ok(Done(succeeded + [item.task for item in unsuccessful]))


def _with_cause(item: Ending, context: Context) -> Ending:
    if item.cause and context.level >= CAUSES_SINCE:
        return item
    return msgspec.structs.replace(item, cause=classify(item.exit_code, item.reason))


def apply_lose(db: sqlite3.Connection, command: Lose, context: Context) -> Result:
    """End the attempts on an unreachable node as lost, and requeue or fail their tasks."""
    if rejected := deposed(command.term, context):
        return rejected
    ended = Ended(db, context)
    reasons = {}
    for submission, _ in by_submission(task for task, _ in command.items):
        row = db.execute("SELECT kept FROM submissions WHERE id = ?", (submission,)).fetchone()
        detail = " in time to resume it (--on-disconnect pause)" if row and decode_kept(row[0]).pauses else ""
        reasons[submission] = f"{command.node} {UNREACHABLE}{detail}"
    lost = [
        Ending(command.node, *item, reason=reasons[item[0] >> NUMBER_BITS], cause=Cause.UNREACHABLE)
        for item in command.items
    ]
    meter(db, lost, context)
    changed = [item.task for item in lost if ended.attempt(item)]
    ended.flush()
    return Ok(Done(changed))


_EXPLAIN = "UPDATE submissions SET explained = ? WHERE id = ? AND open > 0"


def apply_explain(db: sqlite3.Connection, command: Explain, context: Context) -> Result:
    """Store why each of these submissions is pending."""
    if rejected := deposed(command.term, context):
        return rejected
    db.executemany(_EXPLAIN, [(reason or None, submission) for submission, reason in command.items])
    return Ok(Done([]))
