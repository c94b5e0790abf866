"""Stops the tasks that remain on a node at the deadline of its drain.

| the task                                    | is                                                         |
|---------------------------------------------|------------------------------------------------------------|
| uses or transfers a volume                  | left running, because it can run nowhere else              |
| is a session, an instance, or has no losses | cancelled, because it must not, or need not, start again   |
| is any other                                | preempted, so it runs elsewhere without using a retry      |

A group is stopped as a whole, also on other nodes.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from typing import Annotated, ClassVar

from raftos.levels import DRAINS_SINCE
from raftos.state.command import Command, Ok, Result, described
from raftos.state.domain import Context
from raftos.state.domains.agents import drains
from raftos.state.domains.tasks.lifecycle import StoredSubmission, apply_cancel, decode_kept
from raftos.state.domains.tasks.preemption import mark_preempted
from raftos.state.domains.tasks.spec import ASSIGNED, NUMBER_BITS, RUNNING, SUCCEEDED, name_of, rank_of
from raftos.state.domains.tasks.types import Cancel, Done

MAX_EVICTED = 100
"""Per command, because a cancellation writes several rows. The last group may exceed it."""

_REMAINING = f"""
SELECT tasks.id, kept FROM tasks INDEXED BY tasks_open
CROSS JOIN submissions ON submissions.id = tasks.id >> {NUMBER_BITS}
WHERE state < {SUCCEEDED} AND state IN ({ASSIGNED}, {RUNNING}) AND node = ? AND reason IS NULL
ORDER BY tasks.id
"""
_RANKS = f"SELECT id, attempt FROM tasks WHERE id BETWEEN ? AND ? AND state IN ({ASSIGNED}, {RUNNING})"


class Evict(Command, frozen=True, tag="tasks.evict"):
    """Stop more of a node's tasks, if its drain has passed its deadline."""

    since: ClassVar[int] = DRAINS_SINCE
    internal: ClassVar[bool] = True

    node: Annotated[str, described("The node's name.")]


def _remaining(db: sqlite3.Connection, node: str) -> Iterator[tuple[int, StoredSubmission]]:
    for task, blob in db.execute(_REMAINING, (node,)).fetchall():
        kept = decode_kept(blob)
        if not (kept.service and (kept.service.volumes or kept.service.transfer)):
            yield task, kept


def due(db: sqlite3.Connection, now_ms: int) -> list[Command]:
    return [Evict(node) for node in drains.overdue(db, now_ms) if any(_remaining(db, node))]


def apply_evict(db: sqlite3.Connection, command: Evict, context: Context) -> Result:
    if command.node not in drains.overdue(db, context.time_ms):
        return Ok(Done([]))
    cause = f"the drain of {command.node}"
    stopped: set[int] = set()
    movable = []
    for task, kept in _remaining(db, command.node):
        if len(stopped) >= MAX_EVICTED:
            break
        if task in stopped:
            continue
        together = kept.together or 1
        first = task - rank_of(task, together)
        ranks = db.execute(_RANKS, (first, first + together - 1)).fetchall()
        stopped.update(rank for rank, _ in ranks)
        if kept.session or kept.service or not kept.spec.losses:
            for rank, _ in ranks:
                apply_cancel(db, Cancel(name_of(rank), by=cause), context)
        else:
            movable += ranks
    mark_preempted(db, movable, cause, context)
    return Ok(Done(sorted(stopped)))
