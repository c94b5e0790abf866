"""Read-only views of whole submissions: their list, their definitions, and totals by state."""

from __future__ import annotations

import shlex
import sqlite3
from collections import Counter
from contextlib import closing
from typing import Annotated

import msgspec

from raftos.errors import NotFound
from raftos.state.command import MAX_ROWS, Answers, Query, described
from raftos.state.domains.tasks.lifecycle import decode_kept, demand_of, missing, range_of
from raftos.state.domains.tasks.queries import MAX_COMMAND_CHARACTERS, STATES, owned_by, show, submission_of
from raftos.state.domains.tasks.spec import (
    MAX_COUNT,
    MAX_TEXT_BYTES,
    NUMBER_BITS,
    NUMBER_MASK,
    PENDING,
    SUCCEEDED,
    Id,
    Spec,
    check_id,
)
from raftos.state.domains.tasks.types import Show, State
from raftos.state.limits import check_number, check_text

MAX_SEARCHED = 20_000
"""Submissions that one request searches before it returns a cursor."""


class ListSubmissions(Query, frozen=True, tag="tasks.submissions"):
    """Submissions, the latest first: one item for a single task or a whole array.

    A search can return a short or empty page with a cursor; continue until the cursor is null.
    """

    state: Annotated[State | None, described("Only those with a task in this state.")] = None
    search: Annotated[
        str,
        described(
            "Only those with this text in their id, command, owner or key; case is ignored.",
            maxLength=MAX_TEXT_BYTES,
        ),
    ] = ""
    limit: Annotated[int, described("The maximum number of results.", minimum=1, maximum=MAX_ROWS)] = 100
    cursor: Annotated[str | None, described("The `cursor` of the previous page, for the next one.")] = None

    def validate(self) -> None:
        check_number("limit", self.limit, 1, MAX_ROWS)
        check_text("search text", self.search, MAX_TEXT_BYTES)
        if self.cursor is not None:
            check_id(self.cursor, whole=True)


class Summarize(Query, frozen=True, tag="tasks.summary"):
    """The number of retained tasks in each state."""


class GetReservations(Query, frozen=True, tag="tasks.reservations"):
    """The resources requested by the unfinished tasks on a node."""

    node: Annotated[str, described("The name of the node.", maxLength=MAX_TEXT_BYTES)]

    def validate(self) -> None:
        check_text("node name", self.node, MAX_TEXT_BYTES)


class GetDefinition(Query, frozen=True, tag="tasks.definition"):
    """The options that a task or array was submitted with. `not_found` when there is none."""

    id: Id

    def validate(self) -> None:
        check_id(self.id)


class SubmissionRow(msgspec.Struct, frozen=True):
    """A submission as it is listed. Only an array has `states`, and only a single task has a `node`."""

    id: Id
    state: State
    node: str | None
    since_ms: int
    command: Annotated[str, described("The shell-quoted command, truncated to 200 characters.")]
    states: dict[str, int] | msgspec.UnsetType = msgspec.UNSET


class SubmissionPage(msgspec.Struct, frozen=True):
    """Submissions, and the cursor of the next page, if there is one."""

    items: list[SubmissionRow]
    cursor: str | None


class TaskSummary(msgspec.Struct, frozen=True):
    """Task counts by state."""

    states: dict[str, int]


class Reservations(msgspec.Struct, frozen=True):
    """The summed `needs` of a node's running tasks, and of those assigned to it that have not started."""

    running: dict[str, int]
    assigned: dict[str, int]


class TaskDefinition(msgspec.Struct, frozen=True):
    """Options for `tasks.submit`. Environment values may be secrets, so `env` lists only the names."""

    spec: Spec
    env: list[str]
    count: Annotated[int | None, described("The number of tasks; null for a single task.")]
    items: Annotated[list[str], described("The items of the first 1,000 tasks.")]
    priority: int
    parallel: int | None
    together: int | None
    after: tuple[str, ...]


SUMMARY_ANSWERS: Answers = {
    ListSubmissions: SubmissionPage,
    Summarize: TaskSummary,
    GetReservations: Reservations,
    GetDefinition: TaskDefinition,
}

_SUBMISSIONS = f"""
SELECT id, ifnull(key, ''), kept FROM submissions WHERE {{}} AND id < ?1 AND (?2 IS NULL OR EXISTS (
    SELECT 1 FROM tasks WHERE tasks.id BETWEEN submissions.id << {NUMBER_BITS} AND submissions.id << \
{NUMBER_BITS} | {NUMBER_MASK}
    AND state BETWEEN ?2 AND ?3
)) ORDER BY id DESC
"""
# While a large array is being trimmed, its `count` can fall below its other counters.
_ENDED = """
SELECT total(max(count - open - failed - cancelled, 0)), total(failed), total(cancelled) FROM submissions
WHERE {}
"""
_OPEN = f"SELECT state, count(*) FROM tasks WHERE state < {SUCCEEDED} GROUP BY state"
_OPEN_OWNED = f"""
SELECT state, count(*) FROM tasks JOIN submissions ON submissions.id = tasks.id >> {NUMBER_BITS}
WHERE state < {SUCCEEDED} AND {{}} GROUP BY state
"""
_ON_NODE = f"""
SELECT state, count(*), kept FROM tasks JOIN submissions ON submissions.id = tasks.id >> {NUMBER_BITS}
WHERE state < {SUCCEEDED} AND state > {PENDING} AND node = ? GROUP BY submissions.id, state
"""
_COUNT = "SELECT count(*) FROM tasks WHERE id BETWEEN ? AND ?"
_ITEMS = "SELECT item FROM tasks WHERE id BETWEEN ? AND ? ORDER BY id LIMIT ?"


def list_submissions(
    db: sqlite3.Connection, query: ListSubmissions, principal: int | None = None
) -> SubmissionPage:
    codes = [code for code, name in STATES.items() if name == query.state]
    bounds = (int(query.cursor or 2**63 - 1), min(codes, default=None), max(codes, default=None))
    search = query.search.casefold()
    items: list[SubmissionRow] = []
    with closing(db.execute(_SUBMISSIONS.format(owned_by(principal)), bounds)) as rows:
        for searched, (number, key, blob) in enumerate(rows):
            if len(items) == query.limit or searched == MAX_SEARCHED:
                return SubmissionPage(items, str(number + 1))
            kept = decode_kept(blob)
            if search in " ".join((str(number), *kept.spec.argv, kept.owner, key)).casefold():
                task = show(db, Show(str(number)))
                command = shlex.join(task.argv)[:MAX_COMMAND_CHARACTERS]
                items.append(
                    SubmissionRow(task.id, task.state, task.node, task.since_ms, command, task.states)
                )
    return SubmissionPage(items, None)


def summarize(db: sqlite3.Connection, _query: Summarize, principal: int | None = None) -> TaskSummary:
    states: dict[str, int] = dict.fromkeys(STATES.values(), 0)
    ended = db.execute(_ENDED.format(owned_by(principal))).fetchone()
    states["succeeded"], states["failed"], states["cancelled"] = map(int, ended)
    for state, count in db.execute(_OPEN if principal is None else _OPEN_OWNED.format(owned_by(principal))):
        states[STATES[state]] += count
    return TaskSummary(states)


def get_reservations(db: sqlite3.Connection, query: GetReservations) -> Reservations:
    totals: dict[str, Counter[str]] = {"running": Counter(), "assigned": Counter()}
    for state, count, blob in db.execute(_ON_NODE, (query.node,)):
        for name, amount in demand_of(decode_kept(blob)).needs.items():
            totals[STATES[state]][name] += amount * count
    return Reservations(dict(totals["running"]), dict(totals["assigned"]))


def get_definition(db: sqlite3.Connection, query: GetDefinition) -> TaskDefinition:
    kept = submission_of(db, query.id)
    first, last = range_of(query.id)
    [(count,)] = db.execute(_COUNT, (first, last))
    if not count:
        raise NotFound(missing(query.id).message)
    return TaskDefinition(
        spec=msgspec.structs.replace(kept.spec, env={}),
        env=sorted(kept.spec.env),
        count=count if kept.array else None,
        items=[item.decode() for (item,) in db.execute(_ITEMS, (first, last, MAX_COUNT)) if item is not None],
        priority=kept.priority,
        parallel=kept.parallel,
        together=kept.together,
        after=kept.after,
    )
