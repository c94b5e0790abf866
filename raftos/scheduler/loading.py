"""Fills a new leader's cache from the tables.

Leases run out within seconds, so the nodes and their tasks come first, and heartbeats are served from then
on. The queue follows in small parts, while the cache applies events. It ignores those about submissions that
it does not have yet, because they are read in their later state.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

from raftos.scheduler.cache import SchedulerCache
from raftos.state.domains.agents import Agent
from raftos.state.domains.agents.domain import everyone
from raftos.state.domains.tasks import ASSIGNED, NUMBER_BITS, PENDING
from raftos.state.domains.tasks.queries import (
    OpenSubmission,
    OpenTask,
    open_submissions,
    open_tasks,
    submission_ids,
)

LOADED_SUBMISSIONS, LOADED_TASKS, LOADED_AGENTS = 250, 2_000, 500
"""How many are loaded in one iteration of the event loop."""

Placed = tuple[list[OpenSubmission], list[OpenTask], list[Agent]]


def read_placed(db: sqlite3.Connection) -> Placed:
    tasks = open_tasks(db, ASSIGNED)
    numbers = dict.fromkeys(task.id >> NUMBER_BITS for task in tasks)
    return [each for number in numbers for each in open_submissions(db, number, number)], tasks, everyone(db)


def load_placed(cache: SchedulerCache, placed: Placed, now_ms: int) -> Iterator[None]:
    """Yields after each part. The cache must apply no events meanwhile."""
    submissions, tasks, agents = placed
    for at in range(0, len(submissions), LOADED_SUBMISSIONS):
        cache.load(submissions[at : at + LOADED_SUBMISSIONS], (), (), now_ms)
        yield
    for at in range(0, len(tasks), LOADED_TASKS):
        cache.load((), tasks[at : at + LOADED_TASKS], (), now_ms)
        yield
    for at in range(0, len(agents), LOADED_AGENTS):
        cache.load((), (), agents[at : at + LOADED_AGENTS], now_ms)
        yield


def load_queue(
    cache: SchedulerCache, read: Callable[[Callable[[sqlite3.Connection], Any]], Any], now_ms: int
) -> Iterator[None]:
    """Yields after each part. `read` must see exactly the entries whose events the cache has applied."""
    last, count = 0, LOADED_SUBMISSIONS
    while count == LOADED_SUBMISSIONS and (ids := read(partial(submission_ids, after=last, limit=count))):
        last, count = ids[-1], len(ids)
        cache.load(read(partial(open_submissions, first=ids[0], last=last)), (), (), now_ms)
        yield
    last, count = 0, LOADED_TASKS
    while count == LOADED_TASKS and (tasks := read(partial(open_tasks, after=last, limit=count))):
        last, count = tasks[-1].id, len(tasks)
        cache.load((), (task for task in tasks if task.state == PENDING), (), now_ms)
        yield
