"""Stops the tasks that remain on a node at the deadline of its drain.

| the task                                    | is                                                         |
|---------------------------------------------|------------------------------------------------------------|
| uses or transfers a volume                  | left running, because it can run nowhere else              |
| is a session, an instance, or has no losses | cancelled, because it must not, or need not, start again   |
| is any other                                | preempted, so it runs elsewhere without using a retry      |
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from itertools import islice
from typing import Annotated, ClassVar

from raftos.levels import DRAINS_SINCE
from raftos.state.command import Command, Ok, Result, described
from raftos.state.domain import Context
from raftos.state.domains.agents import drains
from raftos.state.domains.tasks.lifecycle import StoredSubmission, apply_cancel, decode_kept
from raftos.state.domains.tasks.preemption import mark_preempted
from raftos.state.domains.tasks.spec import ASSIGNED, NUMBER_BITS, RUNNING, SUCCEEDED, name_of
from raftos.state.domains.tasks.types import Cancel, Done

MAX_EVICTED = 100
"""Per command, because a cancellation writes several rows."""

_REMAINING = f"""
SELECT tasks.id, attempt, kept FROM tasks INDEXED BY tasks_open
CROSS JOIN submissions ON submissions.id = tasks.id >> {NUMBER_BITS}
WHERE state < {SUCCEEDED} AND state IN ({ASSIGNED}, {RUNNING}) AND node = ? AND reason IS NULL
ORDER BY tasks.id
"""


class Evict(Command, frozen=True, tag="tasks.evict"):
    """Stop more of a node's tasks, if its drain has passed its deadline."""

    since: ClassVar[int] = DRAINS_SINCE
    internal: ClassVar[bool] = True

    node: Annotated[str, described("The node's name.")]


def _remaining(db: sqlite3.Connection, node: str) -> Iterator[tuple[int, int, StoredSubmission]]:
    for task, attempt, blob in db.execute(_REMAINING, (node,)).fetchall():
        kept = decode_kept(blob)
        if not (kept.service and (kept.service.volumes or kept.service.transfer)):
            yield task, attempt, kept


def due(db: sqlite3.Connection, now_ms: int) -> list[Command]:
    return [Evict(node) for node in drains.overdue(db, now_ms) if any(_remaining(db, node))]


def apply_evict(db: sqlite3.Connection, command: Evict, context: Context) -> Result:
    if command.node not in drains.overdue(db, context.time_ms):
        return Ok(Done([]))
    cause = f"the drain of {command.node}"
    remaining = list(islice(_remaining(db, command.node), MAX_EVICTED))
    movable = []
    for task, attempt, kept in remaining:
        if kept.session or kept.service or not kept.spec.losses:
            apply_cancel(db, Cancel(name_of(task), by=cause), context)
        else:
            movable.append((task, attempt))
    mark_preempted(db, movable, cause, context)
    return Ok(Done([task for task, _, _ in remaining]))
