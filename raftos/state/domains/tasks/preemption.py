"""Marks running attempts as preempted. `scheduler/preemption.py` chooses them.

The mark is the cause and `reason` of an unfinished task. Its node stops it as at a shutdown. `lifecycle.py`
then queues it again without counting a failure or a loss. The next assignment clears the mark.
"""

from __future__ import annotations

import sqlite3
from collections import defaultdict
from collections.abc import Iterable
from typing import Annotated, ClassVar

from raftos.levels import PREEMPTION_SINCE
from raftos.state.command import Command, Ok, Result, described
from raftos.state.domain import Context, deposed
from raftos.state.domains.tasks import cause_rows
from raftos.state.domains.tasks.causes import Cause
from raftos.state.domains.tasks.spec import ASSIGNED, MAX_BULK, PREEMPTED, RUNNING, name_of
from raftos.state.domains.tasks.types import Attempt, Done, TasksStopping, Term
from raftos.state.limits import check_count

_MARK = f"""
UPDATE tasks SET reason = ?
WHERE id = ? AND attempt = ? AND state IN ({ASSIGNED}, {RUNNING}) AND reason IS NULL RETURNING node
"""


class Preempt(Command, frozen=True, tag="tasks.preempt"):
    """Stop attempts to make room for other work. Those that have ended or are stopping are skipped."""

    since: ClassVar[int] = PREEMPTION_SINCE
    internal: ClassVar[bool] = True

    term: Term
    by: Annotated[str, described("What displaces them, such as `task 812` or `service web`.")]
    items: Annotated[tuple[Attempt, ...], described("The attempts.", maxItems=MAX_BULK)]

    def validate(self) -> None:
        check_count("items", len(self.items), 1, MAX_BULK)


def apply_preempt(db: sqlite3.Connection, command: Preempt, context: Context) -> Result:
    """Mark attempts as preempted, and notify their nodes to stop them."""
    if rejected := deposed(command.term, context):
        return rejected
    return Ok(Done(mark_preempted(db, command.items, command.by, context)))


def mark_preempted(db: sqlite3.Connection, items: Iterable[Attempt], by: str, context: Context) -> list[int]:
    """Mark attempts, notify their nodes, and return the tasks that were not marked or stopping before."""
    reason = PREEMPTED + by
    marked = defaultdict(list)
    for task, attempt in items:
        for (node,) in db.execute(_MARK, (reason, task, attempt)).fetchall():
            marked[node].append(task)
            cause_rows.set_on_task(db, task, Cause.PREEMPTED, context)
    for node, tasks in marked.items():
        context.emit(TasksStopping(node, [name_of(task) for task in tasks], reason))
    return [task for tasks in marked.values() for task in tasks]
