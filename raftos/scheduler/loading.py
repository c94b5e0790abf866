"""Fills a new leader's cache from the tables.

Leases run out within seconds, so the nodes and their tasks come first, and heartbeats are served from then
on. The queue follows in small parts, oldest first, while the cache applies events. It ignores those about
submissions that it does not have yet, because they are read in their later state.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

from raftos.scheduler.cache import SchedulerCache
from raftos.state.domains.agents import Agent
from raftos.state.domains.agents.domain import all_agents
from raftos.state.domains.tasks import ASSIGNED, NUMBER_BITS, PENDING
from raftos.state.domains.tasks.queries import (
    OpenSubmission,
    OpenTask,
    last_submission,
    open_submissions,
    open_tasks,
    submission_ids,
)

LOADED_SUBMISSIONS = 100
"""Submissions loaded in one iteration of the event loop. Few, because each needs a query for its owner."""
LOADED_TASKS = 2_000
"""Tasks loaded in one iteration. Many, because each is only a few updates in memory."""
LOADED_AGENTS = 500
"""Agents loaded in one iteration. Each has its free resources recomputed from its tasks."""


Placed = tuple[list[OpenSubmission], list[OpenTask], list[Agent], int]


def read_placed(db: sqlite3.Connection) -> Placed:
    """Read the tasks that are on nodes, their submissions, all agents, and the last submission's id."""
    tasks = open_tasks(db, ASSIGNED)
    numbers = dict.fromkeys(task.id >> NUMBER_BITS for task in tasks)
    submissions = [submission for number in numbers for submission in open_submissions(db, number, number)]
    return submissions, tasks, all_agents(db), last_submission(db)


def load_placed(cache: SchedulerCache, placed: Placed, now_ms: int) -> Iterator[None]:
    """Load the result of `read_placed`, yielding after each part. No events may be applied meanwhile."""
    submissions, tasks, agents, last_id = placed
    cache.begin_loading(last_id)
    for start in range(0, len(submissions), LOADED_SUBMISSIONS):
        cache.load(submissions[start : start + LOADED_SUBMISSIONS], (), (), now_ms)
        yield
    for start in range(0, len(tasks), LOADED_TASKS):
        cache.load((), tasks[start : start + LOADED_TASKS], (), now_ms)
        yield
    for start in range(0, len(agents), LOADED_AGENTS):
        cache.load((), (), agents[start : start + LOADED_AGENTS], now_ms)
        yield


def load_queue(
    cache: SchedulerCache, read: Callable[[Callable[[sqlite3.Connection], Any]], Any], now_ms: int
) -> Iterator[None]:
    """Load the pending tasks, yielding after each part.

    `read` must see exactly the entries whose events the cache has applied.
    """
    while cache.unloaded:
        unloaded = cache.unloaded
        ids = read(partial(submission_ids, after=unloaded.start - 1, limit=LOADED_SUBMISSIONS))
        if not ids:  # None is left, so skip to the end of the range.
            ids = [unloaded[-1]]
        submissions = read(partial(open_submissions, first=ids[0], last=ids[-1]))
        cache.load(submissions, (), (), now_ms)
        # The ids of their tasks lie strictly between these two.
        last_task = (ids[0] << NUMBER_BITS) - 1
        end = (ids[-1] + 1) << NUMBER_BITS
        count = LOADED_TASKS
        while tasks := read(partial(open_tasks, after=last_task, before=end, limit=count)):
            last_task = tasks[-1].id
            cache.load((), (task for task in tasks if task.state == PENDING), (), now_ms)
            if len(tasks) == count:
                cache.note_loaded(ids, before=last_task >> NUMBER_BITS)
                yield
        cache.note_loaded(ids, before=ids[-1] + 1)
        yield


def load_early(cache: SchedulerCache, tasks: list[int], now_ms: int, db: sqlite3.Connection) -> None:
    """Load single tasks ahead of the queue, if they are pending."""
    for task in tasks:
        number = task >> NUMBER_BITS
        queue = cache.queues.get(number)
        if number in cache.unloaded and not (queue and (queue.waiting or queue.placed_count)):
            pending = open_tasks(db, after=task - 1, before=task + 1)
            cache.load(open_submissions(db, number, number), pending, (), now_ms)
