"""The SQL schema and invariants of tasks, and their registration with the state machine."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator

from raftos.levels import (
    ENDED_DEPENDENCIES_SINCE,
    KEEP_LOGS_SINCE,
    PAUSE_SINCE,
    PREEMPTION_SINCE,
    QUEUE_COUNTS_SINCE,
    TASKS_SINCE,
)
from raftos.state.domain import Domain
from raftos.state.domains.tasks.apply import (
    apply_assign,
    apply_callers_submit,
    apply_explain,
    apply_extend,
    apply_finish,
    apply_lose,
    apply_recall,
    apply_start,
)
from raftos.state.domains.tasks.assign_new import AssignNew, apply_assign_new
from raftos.state.domains.tasks.claims import apply_begin_run, apply_claim_items
from raftos.state.domains.tasks.defaults import (
    KEEPS_LOGS,
    PAUSES,
    PREEMPTIBLE,
    apply_set_defaults,
    get_defaults,
)
from raftos.state.domains.tasks.eviction import Evict, apply_evict
from raftos.state.domains.tasks.expiry import Archive, apply_archive
from raftos.state.domains.tasks.groups import RestartGroup, apply_restart_group
from raftos.state.domains.tasks.lifecycle import KEPT, apply_cancel, apply_settle, apply_trim
from raftos.state.domains.tasks.notices import Notify, PostNotice, apply_notify, apply_post_notice
from raftos.state.domains.tasks.owners import CancelRevoked, apply_cancel_revoked
from raftos.state.domains.tasks.pipeline_expiry import ExpireRecords, apply_expire_records
from raftos.state.domains.tasks.pipeline_queries import (
    compare_variables,
    find_writers,
    list_records,
    list_unrecorded,
)
from raftos.state.domains.tasks.pipeline_rows import pipeline_bytes
from raftos.state.domains.tasks.pipeline_types import (
    PIPELINE_ANSWERS,
    BeginRun,
    ClaimItems,
    CompareVariables,
    FindWriters,
    ListRecords,
    ListUnrecorded,
)
from raftos.state.domains.tasks.preemption import Preempt, apply_preempt
from raftos.state.domains.tasks.queries import due, list_tasks, show
from raftos.state.domains.tasks.references import check_references
from raftos.state.domains.tasks.result_queries import list_results
from raftos.state.domains.tasks.result_types import RESULT_ANSWERS, ListResults
from raftos.state.domains.tasks.retry import apply_retry
from raftos.state.domains.tasks.spec import FAILED, MAX_KEPT, NUMBER_BITS, NUMBER_MASK, RUNNING, SUCCEEDED
from raftos.state.domains.tasks.summaries import (
    SUMMARY_ANSWERS,
    GetDefinition,
    GetReservations,
    ListSubmissions,
    Summarize,
    get_definition,
    get_reservations,
    list_submissions,
    summarize,
)
from raftos.state.domains.tasks.types import (
    ANSWERS,
    Assign,
    Cancel,
    CheckReferences,
    Done,
    Explain,
    Extend,
    Finish,
    GetDefaults,
    List,
    Lose,
    Recall,
    Retry,
    SetDefaults,
    Settle,
    Show,
    Start,
    Submit,
    TasksAssigned,
    TasksEnded,
    TasksReleased,
    TasksReturned,
    TasksStarted,
    TasksStopping,
    TasksSubmitted,
    Trim,
)
from raftos.state.tally import ROW_BYTES, Tally, enabled_level

SCHEMA = f"""
CREATE TABLE IF NOT EXISTS submissions (
    id INTEGER PRIMARY KEY,
    count INTEGER NOT NULL,
    open INTEGER NOT NULL,
    failed INTEGER NOT NULL,
    cancelled INTEGER NOT NULL,
    growing INTEGER NOT NULL,
    waits INTEGER NOT NULL,
    ending INTEGER NOT NULL,
    retries INTEGER NOT NULL,
    losses INTEGER NOT NULL,
    created_ms INTEGER NOT NULL,
    ended_ms INTEGER,
    key TEXT,
    explained TEXT,
    kept BLOB NOT NULL
) STRICT;
CREATE UNIQUE INDEX IF NOT EXISTS submissions_key ON submissions (key) WHERE key IS NOT NULL;
CREATE INDEX IF NOT EXISTS submissions_ended ON submissions (ended_ms) WHERE ended_ms IS NOT NULL;
CREATE INDEX IF NOT EXISTS submissions_ending ON submissions (id) WHERE ending IN (1, 2);
CREATE TABLE IF NOT EXISTS tasks (
    id INTEGER PRIMARY KEY,
    state INTEGER NOT NULL,
    attempt INTEGER NOT NULL,
    token INTEGER NOT NULL,
    node TEXT,
    since_ms INTEGER NOT NULL,
    not_before_ms INTEGER NOT NULL,
    failures INTEGER NOT NULL,
    losses INTEGER NOT NULL,
    exit_code INTEGER,
    reason TEXT,
    ports BLOB,
    usage BLOB,
    result BLOB,
    item BLOB
) STRICT;
CREATE INDEX IF NOT EXISTS tasks_open ON tasks (id) WHERE state < {SUCCEEDED};
CREATE TABLE IF NOT EXISTS task_attempts (
    task INTEGER NOT NULL,
    attempt INTEGER NOT NULL,
    node TEXT NOT NULL,
    lost INTEGER NOT NULL,
    ended_ms INTEGER NOT NULL,
    exit_code INTEGER,
    reason TEXT,
    usage BLOB,
    PRIMARY KEY (task, attempt)
) STRICT, WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS task_after (
    waits_for INTEGER NOT NULL,
    submission INTEGER NOT NULL,
    PRIMARY KEY (waits_for, submission)
) STRICT, WITHOUT ROWID;
"""

# Consistency checks: each submission's stored task counts must match its rows in the `tasks` table

_COUNTS = f"""
SELECT id, open, count, failed, cancelled, ended_ms, growing,
    (SELECT count(*) FROM tasks WHERE tasks.id BETWEEN submissions.id << {NUMBER_BITS} AND submissions.id \
<< {NUMBER_BITS} |
    {NUMBER_MASK}), (SELECT count(*) FROM tasks WHERE state < {SUCCEEDED} AND tasks.id BETWEEN \
submissions.id << {NUMBER_BITS}
        AND submissions.id << {NUMBER_BITS} | {NUMBER_MASK}),
    (SELECT count(*) FROM tasks WHERE state = {FAILED} AND tasks.id BETWEEN submissions.id << {NUMBER_BITS}
        AND submissions.id << {NUMBER_BITS} | {NUMBER_MASK})
FROM submissions
"""
_UNNOTED = """
SELECT id FROM task_after JOIN submissions ON id = waits_for WHERE ended_ms AND id NOT IN task_after_ended
"""
_QUEUED = f"""
SELECT principal, count(*) FROM tasks JOIN submissions ON submissions.id = tasks.id >> {NUMBER_BITS}
WHERE state < {RUNNING} AND principal > 0 GROUP BY principal
"""
_KEPT_BYTES = """
SELECT (SELECT ifnull(sum(?1 + length(kept)), 0) FROM submissions)
    + (SELECT ifnull(sum(?1 + ifnull(length(item), 0) + ifnull(length(result), 0)), 0) FROM tasks)
    + (SELECT ifnull(sum(?1 + length(CAST(ifnull(reason, '') AS BLOB))), 0) FROM task_attempts)
"""


def kept_bytes(db: sqlite3.Connection) -> int:
    """Return how many bytes the task tables add to the state size."""
    return int(db.execute(_KEPT_BYTES, (ROW_BYTES,)).fetchone()[0]) + pipeline_bytes(db)


def check(db: sqlite3.Connection) -> Iterator[str]:
    """Yield a message for each stored count of tasks that does not match the rows."""
    total = 0
    for (
        number,
        left,
        count,
        failed,
        cancelled,
        ended_ms,
        growing,
        kept,
        still_open,
        really_failed,
    ) in db.execute(_COUNTS):
        total += kept
        if kept != count:
            yield f"submission {number} has {kept} tasks but counts {count}"
        if still_open != left:
            yield f"submission {number} has {still_open} open tasks but counts {left}"
        if ended_ms is None and really_failed != failed:
            yield f"submission {number} has {really_failed} failed tasks but counts {failed}"
        if cancelled < 0 or (left == 0 and not growing) != (ended_ms is not None):
            yield f"submission {number} has {left} open tasks, but its end time is {ended_ms}"
    [(tasks,)] = db.execute("SELECT count(*) FROM tasks")
    [(tallied,)] = db.execute("SELECT value FROM tallies WHERE name = ?", (KEPT,))
    if not total == tasks == tallied:
        yield f"{tallied} tasks are counted, {tasks} are stored, {total} belong to a submission"
    strays = db.execute("SELECT task FROM task_attempts WHERE task NOT IN (SELECT id FROM tasks)")
    yield from (f"task {task} does not exist, but has a stored attempt" for (task,) in strays)
    if enabled_level(db) >= QUEUE_COUNTS_SINCE:
        wrong = set(db.execute(_QUEUED)) ^ set(db.execute("SELECT principal, queued FROM task_queues"))
        yield from (f"the queued tasks of principal {number} are miscounted" for number in dict(wrong))
    if enabled_level(db) >= ENDED_DEPENDENCIES_SINCE:
        yield from (f"the end of dependency {number} is not recorded" for (number,) in db.execute(_UNNOTED))


DOMAIN = Domain(
    name="tasks",
    schema=SCHEMA,
    commands={
        Submit: apply_callers_submit,
        Extend: apply_extend,
        Cancel: apply_cancel,
        Retry: apply_retry,
        Assign: apply_assign,
        AssignNew: apply_assign_new,
        Recall: apply_recall,
        Preempt: apply_preempt,
        Evict: apply_evict,
        Start: apply_start,
        Finish: apply_finish,
        Lose: apply_lose,
        Explain: apply_explain,
        Settle: apply_settle,
        Trim: apply_trim,
        Archive: apply_archive,
        Notify: apply_notify,
        PostNotice: apply_post_notice,
        CancelRevoked: apply_cancel_revoked,
        RestartGroup: apply_restart_group,
        SetDefaults: apply_set_defaults,
        BeginRun: apply_begin_run,
        ClaimItems: apply_claim_items,
        ExpireRecords: apply_expire_records,
    },
    queries={
        Show: show,
        List: list_tasks,
        ListSubmissions: list_submissions,
        Summarize: summarize,
        GetReservations: get_reservations,
        GetDefinition: get_definition,
        GetDefaults: get_defaults,
        CheckReferences: check_references,
        ListRecords: list_records,
        ListUnrecorded: list_unrecorded,
        ListResults: list_results,
        FindWriters: find_writers,
        CompareVariables: compare_variables,
    },
    answers={
        **ANSWERS,
        **SUMMARY_ANSWERS,
        **PIPELINE_ANSWERS,
        **RESULT_ANSWERS,
        **dict.fromkeys((CancelRevoked, RestartGroup, AssignNew, Preempt, Evict, Archive), Done),
        **dict.fromkeys((Notify, PostNotice, ExpireRecords), Done),
    },
    events=(
        TasksSubmitted,
        TasksReleased,
        TasksAssigned,
        TasksStarted,
        TasksStopping,
        TasksReturned,
        TasksEnded,
    ),
    tallies={
        KEPT: Tally(MAX_KEPT, TASKS_SINCE),
        PAUSES: Tally(since=PAUSE_SINCE),
        KEEPS_LOGS: Tally(since=KEEP_LOGS_SINCE),
        PREEMPTIBLE: Tally(since=PREEMPTION_SINCE),
    },
    kept_bytes=kept_bytes,
    grows={Submit: lambda _: True, Extend: lambda _: True, ClaimItems: lambda _: True},
    due=due,
    check=check,
)
