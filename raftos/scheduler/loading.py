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
from raftos.state.domains.agents.domain import everyone
from raftos.state.domains.tasks import ASSIGNED, NUMBER_BITS, PENDING
from raftos.state.domains.tasks.queries import (
    OpenSubmission,
    OpenTask,
    last_submission,
    open_submissions,
    open_tasks,
    submission_ids,
)

# How many are loaded in one iteration of the event loop.
LOADED_SUBMISSIONS = 100
LOADED_TASKS = 2_000
LOADED_AGENTS = 500


Placed = tuple[list[OpenSubmission], list[OpenTask], list[Agent], int]


def read_placed(db: sqlite3.Connection) -> Placed:
    tasks = open_tasks(db, ASSIGNED)
    numbers = dict.fromkeys(task.id >> NUMBER_BITS for task in tasks)
    submissions = [each for number in numbers for each in open_submissions(db, number, number)]
    return submissions, tasks, everyone(db), last_submission(db)


def load_placed(cache: SchedulerCache, placed: Placed, now_ms: int) -> Iterator[None]:
    """Yields after each part. The cache must apply no events meanwhile."""
    submissions, tasks, agents, last = placed
    cache.unloaded = range(1, last + 1)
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
    while left := cache.unloaded:
        ids = read(partial(submission_ids, after=left.start - 1, limit=LOADED_SUBMISSIONS)) or [left[-1]]
        cache.load(read(partial(open_submissions, first=ids[0], last=ids[-1])), (), (), now_ms)
        last = (ids[0] << NUMBER_BITS) - 1
        end = ids[-1] + 1 << NUMBER_BITS
        count = LOADED_TASKS
        while tasks := read(partial(open_tasks, after=last, before=end, limit=count)):
            last = tasks[-1].id
            cache.load((), (task for task in tasks if task.state == PENDING), (), now_ms)
            if len(tasks) == count:
                cache.note_loaded(ids, before=last >> NUMBER_BITS)
                yield
        cache.note_loaded(ids, before=ids[-1] + 1)
        yield


def load_early(cache: SchedulerCache, tasks: list[int], now_ms: int, db: sqlite3.Connection) -> None:
    """Load single tasks ahead of the queue, if they are pending."""
    for task in tasks:
        queue = cache.queues.get(number := task >> NUMBER_BITS)
        if number in cache.unloaded and not (queue and (queue.waiting or queue.under_way)):
            pending = open_tasks(db, after=task - 1, before=task + 1)
            cache.load(open_submissions(db, number, number), pending, (), now_ms)
