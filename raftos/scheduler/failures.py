"""Keeps tasks away from the nodes on which their command fails, such as one that lacks a mount.

A retry waits for nodes on which its task or group has not failed, if there are any (`retries.py`). Once it
has succeeded there, a warning names the other nodes.

A node is **suspect** for an array once several of its tasks have failed there in a row. While the array is
healthy on another node, it **avoids** its suspects: they get no retries, and first attempts only after a
backoff. One success clears a node.

All of this concerns one submission, so it never affects other work. A new leader reads the failed attempts of
unfinished tasks and the nodes of successful ones, and starts each streak from the pending retries.
"""

from __future__ import annotations

import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Mapping
from itertools import islice
from typing import NamedTuple

import msgspec

from raftos.rpc.cluster import Alarm
from raftos.scheduler.fleet import MAX_NAMED, Fleet
from raftos.scheduler.nodes import TaskLocation
from raftos.scheduler.queues import Queue
from raftos.scheduler.retries import Failure, NodeWait, Retry
from raftos.state.domains.tasks import NUMBER_BITS, PENDING, name_of
from raftos.state.domains.tasks.lifecycle import PARKED_MS, WAIT_ENDED_MS
from raftos.state.domains.tasks.queries import OpenTask

SUSPECT_FAILURES = 3
"""How many tasks of an array must fail on a node in a row to make it suspect."""
SUSPECT_FAILURES_AFTER_SUCCESS = 10
"""Higher, because the node has shown that it can run the array."""
FIRST_BACKOFF_MS = 2 * 60_000
"""How long an avoided node gets no first attempts. It doubles each time that they fail again."""
MAX_BACKOFF_MS = 60 * 60_000
HEALTHY_MS = 5 * 60_000
"""How long an array counts as healthy after it last ran on a node that is not suspect."""
REVIEW_MS = 1_000
MAX_REVIEWED = 200
"""How many submissions with failures one round of planning reviews."""
MAX_SKIPPED = 32
"""How many retries that wait for other nodes one turn of a submission passes over."""
MAX_COMPARED = 8
"""With more waiting tasks than this, only placement keeps each retry off its nodes."""
WARNING_MS = 60 * 60_000
"""How long a warning names a node after a task that failed there has succeeded elsewhere."""
_NO_NODES: frozenset[str] = frozenset()

DeadlineOf = Callable[[int, int], int | None]
"""Takes a submission and the time at which its retry was queued, and returns `Retry.deadline_ms`."""


class _Streak(msgspec.Struct):
    """The tasks that have failed on one node since the last success there."""

    tasks: set[int] = set()
    backoff_ms: int = 0
    until_ms: int = 0


class _Evidence(NamedTuple):
    """A task that failed on a node, and then succeeded elsewhere."""

    task: int
    principal: str
    name: str
    time_ms: int


class _History:
    """The failures of one submission."""

    def __init__(self, queue: Queue, now_ms: int) -> None:
        self.queue = queue
        self.submitted = msgspec.structs.replace(queue)
        """Has the original demand. That of `queue` also excludes nodes because of failures."""
        self.retries: dict[int, Retry] = {}
        """By unfinished task, or by the first task of a group."""
        self.urgent: dict[int, None] = {}
        """With a failure limit and no success yet, the retries in `queue.waiting`. They are placed first."""
        self.running_on = _NO_NODES
        """With a failure limit, the nodes that had its tasks at the last review."""
        self.streaks: dict[str, _Streak] = {}
        self.avoided = _NO_NODES
        self.in_backoff = _NO_NODES
        """The avoided nodes that are in backoff."""
        self.healthy_ms = now_ms

    def failures_on(self, node: str) -> int:
        return len(self.streaks[node].tasks) if node in self.streaks else 0

    def is_suspect(self, node: str) -> bool:
        limit = SUSPECT_FAILURES_AFTER_SUCCESS if node in self.queue.succeeded_on else SUSPECT_FAILURES
        return self.failures_on(node) >= limit

    def review(self, fleet: Fleet, running: Counter[str], now_ms: int) -> None:
        """Decide which nodes to avoid, given its running tasks by node."""
        queue = self.queue
        self.running_on = frozenset(running)
        suspects = frozenset(filter(self.is_suspect, self.streaks))
        mostly_running = {name for name in running if running[name] > self.failures_on(name)}
        working = queue.succeeded_on.keys() | mostly_running
        healthy = (working - suspects) & fleet.names
        if not healthy.isdisjoint(running):
            self.healthy_ms = now_ms
        if healthy and now_ms < self.healthy_ms + HEALTHY_MS:
            self.avoided = suspects
        else:  # The array works nowhere else, so the nodes are probably not at fault.
            self.avoided = _NO_NODES
        self.in_backoff = frozenset(name for name in self.avoided if now_ms < self.streaks[name].until_ms)

    def closed_to(self, task: int, fleet: Fleet, now_ms: int) -> frozenset[str]:
        """Return the nodes that a retry must not use now, even if no other is free."""
        wait = self.wait_of(task, fleet, now_ms)
        if wait:
            return wait.closed | self.avoided
        is_retry = self.queue.ranks_of(task).start in self.retries
        return self.avoided if is_retry else _NO_NODES

    def wait_of(self, task: int, fleet: Fleet, now_ms: int) -> NodeWait | None:
        """Return a retry's current wait for other nodes, if any."""
        ranks = self.queue.ranks_of(task)
        retry = self.retries.get(ranks.start)
        if retry is None:
            return None
        for wait in retry.waits(self.queue, self._failing_nodes()):
            if now_ms < wait.until_ms and self._fits_elsewhere(len(ranks), wait, fleet, now_ms):
                return wait
        return None

    def _failing_nodes(self) -> frozenset[str]:
        """With a failure limit, return the nodes on which the array has only failed, if it works elsewhere.

        Otherwise two broken nodes would swap their last retries, and so cancel the array.
        """
        if not self.queue.has_failure_limit:
            return _NO_NODES
        failing = frozenset(self.streaks.keys() - self.queue.succeeded_on.keys())
        return failing if self.queue.succeeded_on or self.running_on - failing else _NO_NODES

    def _fits_elsewhere(self, count: int, wait: NodeWait, fleet: Fleet, now_ms: int) -> bool:
        """Return whether the awaited nodes would have room for `count` tasks once their own have ended."""
        closed = wait.closed | self.avoided
        slots = 0
        for node in fleet.nodes:
            if node.name not in closed and node.backoff_until_ms <= now_ms:
                slots += node.emptied.count(self.submitted)
                if slots >= count:
                    return True
        return False

    def move_retries_to_end(self) -> None:
        """Restore the order of an array that a new leader has loaded by task id."""
        if not self.queue.has_groups:
            _move_to_end(self.queue.waiting, [task for task in self.retries if task in self.queue.waiting])

    def defer_retries(self, fleet: Fleet, now_ms: int) -> None:
        """Move waiting retries to the end of their queue, if placement would not get past them."""
        if self.queue.has_groups:
            return
        for tasks in (self.urgent, self.queue.waiting):
            if len(tasks) > MAX_SKIPPED:
                first_tasks = list(islice(tasks, MAX_SKIPPED))
                if all(self.closed_to(task, fleet, now_ms) - self.avoided for task in first_tasks):
                    _move_to_end(tasks, first_tasks)

    def update_queue(self, fleet: Fleet, now_ms: int) -> bool:
        """Exclude the nodes that none of its next tasks may use, and return whether the queue has changed.

        A waiting retry then takes no turns for those nodes, and reserves only others.
        """
        queue = self.queue
        excluded = self.in_backoff
        next_tasks = queue.next_group()[:1] if queue.has_groups else queue.waiting  # Groups start in order.
        if 0 < len(next_tasks) <= MAX_COMPARED:
            excluded |= frozenset.intersection(*(self.closed_to(task, fleet, now_ms) for task in next_tasks))
        before = queue.demand, queue.avoidance
        demand = self.submitted.demand
        queue.demand = msgspec.structs.replace(
            demand, exclude_nodes=(*demand.exclude_nodes, *sorted(excluded))
        )
        names = sorted(self.avoided)
        queue.avoidance = ""
        if names:
            queue.avoidance = f"; it avoids {_listed(names)}, where its tasks only fail"
        return (queue.demand, queue.avoidance) != before


class Failures(dict[int, _History]):
    """The history of failures, by submission. One without a failure has no entry."""

    def __init__(self, deadline_of: DeadlineOf) -> None:
        super().__init__()
        self._deadline_of = deadline_of
        self.outdated: dict[int, None] = {}
        """The submissions whose excluded nodes the next review updates."""
        self.evidence: dict[str, _Evidence] = {}
        """The latest against each node."""
        self._with_suspects: set[int] = set()
        self._with_limit: set[int] = set()
        self._review_ms = 0

    def _open_retry(self, queue: Queue, task: int, now_ms: int) -> Retry:
        """Return the record of a task's or group's failures, creating it if necessary."""
        if queue.submission not in self:
            self[queue.submission] = _History(queue, now_ms)
            if queue.has_failure_limit:
                self._with_limit.add(queue.submission)
                self._review_ms = 0
        self.outdated[queue.submission] = None
        return self[queue.submission].retries.setdefault(queue.ranks_of(task).start, Retry())

    def retry_of(self, task: int) -> Retry | None:
        history = self.get(task >> NUMBER_BITS)
        if history is None:
            return None
        return history.retries.get(history.queue.ranks_of(task).start)

    def load(self, queue: Queue, task: OpenTask, now_ms: int) -> None:
        """Add the stored attempts of a task that has failed before."""
        retry = self._open_retry(queue, task.id, now_ms)
        # A lost attempt uses up a retry only in a group.
        attempts = [stored for stored in task.attempts if queue.has_groups or not stored.is_lost]
        for stored in attempts[: task.failures]:
            retry.add(stored.attempt, Failure(task.id, stored.node, stored.ended_ms, stored.cause))
        retry.failures = max(retry.failures, task.failures)
        self.note_queued(task.id, task.since_ms, task.not_before_ms)
        if task.id in queue.waiting:
            self.note_ready(queue, task.id)
        if task.state == PENDING and task.node and task.not_before_ms:  # Only a failure causes a backoff.
            self._extend_streak(queue, task.id, task.node, _NO_NODES, now_ms)

    def note_failure(self, queue: Queue, task: int, location: TaskLocation, now_ms: int) -> None:
        retry = self._open_retry(queue, task, now_ms)
        self._extend_streak(queue, task, location.node, retry.failed_on, now_ms)
        retry.add(location.attempt, Failure(task, location.node, now_ms, location.cause))

    def note_queued(self, task: int, queued_ms: int, not_before_ms: int) -> None:
        """Record when a retry's wait for other nodes begins, and by when it must end."""
        retry = self.retry_of(task)
        if retry is None or not_before_ms == PARKED_MS:
            return
        retry.ready_ms = max(queued_ms, not_before_ms)
        if not_before_ms == WAIT_ENDED_MS:
            retry.deadline_ms = WAIT_ENDED_MS
        else:
            retry.deadline_ms = self._deadline_of(task >> NUMBER_BITS, queued_ms)

    def note_ready(self, queue: Queue, task: int) -> None:
        """Let a retry that may be placed go first, if its array has a failure limit and may be hopeless."""
        may_be_hopeless = queue.has_failure_limit and not queue.succeeded_on
        if may_be_hopeless and not queue.has_groups and self.retry_of(task):
            self[queue.submission].urgent[task] = None

    def clear_task(self, queue: Queue, task: int) -> None:
        """Drop the failures of a task and its group."""
        if queue.submission in self:
            self[queue.submission].retries.pop(queue.ranks_of(task).start, None)

    def _extend_streak(
        self, queue: Queue, task: int, node: str, earlier: frozenset[str], now_ms: int
    ) -> None:
        """Count a failure against a node. `earlier` has the nodes on which the task failed before."""
        if queue.has_groups:
            return
        history = self[queue.submission]
        if earlier - {node} and node in queue.succeeded_on:  # The task is at fault, and not its nodes.
            for streak in filter(None, map(history.streaks.get, earlier)):
                streak.tasks.discard(task)
            return
        streak = history.streaks.setdefault(node, _Streak())
        streak.tasks.add(task)
        if history.is_suspect(node):
            self._with_suspects.add(queue.submission)
            if now_ms >= streak.until_ms:
                streak.backoff_ms = min(2 * streak.backoff_ms or FIRST_BACKOFF_MS, MAX_BACKOFF_MS)
                streak.until_ms = now_ms + streak.backoff_ms
                self._review_ms = 0  # Review in the next round.

    def note_success(self, queue: Queue, task: int, node: str, now_ms: int, *, is_last_rank: bool) -> None:
        """Clear the node on which a task succeeded, and record evidence against those where it crashed."""
        evidence = self.evidence.get(node)
        if evidence and (evidence.principal, evidence.name) == (queue.principal, queue.name):
            del self.evidence[node]
        retry = self.retry_of(task)
        if retry and is_last_rank:
            for name in retry.crashed_on.keys() - queue.succeeded_on.keys():
                if self[queue.submission].is_suspect(name):
                    continue  # The array has its own warning, which ends with it.
                self.evidence[name] = _Evidence(retry.crashed_on[name], queue.principal, queue.name, now_ms)
            self.clear_task(queue, task)
        history = self.get(queue.submission)
        if history:
            history.healthy_ms = now_ms
            history.urgent.clear()
            streak = history.streaks.pop(node, None)
            if streak and node in history.avoided:
                self._review_ms = 0

    def review(self, fleet: Fleet, locations: Mapping[int, TaskLocation], now_ms: int) -> list[Queue]:
        """Update the nodes that submissions avoid, and return the queues that must be indexed again."""
        if (self or self.evidence) and now_ms >= self._review_ms:
            self._review_ms = now_ms + REVIEW_MS
            self.evidence = {
                name: evidence
                for name, evidence in self.evidence.items()
                if name in fleet.names and now_ms < evidence.time_ms + WARNING_MS
            }
            self._with_limit &= self.keys()
            if self._with_suspects or self._with_limit:
                self._review_nodes(fleet, locations, now_ms)
            # Time passes and nodes change, so all submissions take turns.
            for submission in list(islice(self, MAX_REVIEWED)):
                self[submission] = self.pop(submission)
                self[submission].defer_retries(fleet, now_ms)
                self.outdated[submission] = None
        changed = []
        for submission in list(islice(self.outdated, MAX_REVIEWED)):
            del self.outdated[submission]
            if submission in self and self[submission].update_queue(fleet, now_ms):
                changed.append(self[submission].queue)
        return changed

    def _review_nodes(self, fleet: Fleet, locations: Mapping[int, TaskLocation], now_ms: int) -> None:
        watched = sorted(self._with_suspects | self._with_limit)
        running = {submission: Counter[str]() for submission in watched if submission in self}
        for task, location in locations.items():
            if task >> NUMBER_BITS in running:
                running[task >> NUMBER_BITS][location.node] += 1
        self._with_suspects = {
            submission
            for submission in running
            if any(map(self[submission].is_suspect, self[submission].streaks))
        }
        for submission, counts in running.items():
            self[submission].review(fleet, counts, now_ms)
            self.outdated[submission] = None

    def closed_to(self, task: int, fleet: Fleet, now_ms: int) -> frozenset[str]:
        """The nodes that a retry must not use now, even if no other is free."""
        history = self.get(task >> NUMBER_BITS)
        return history.closed_to(task, fleet, now_ms) if history else _NO_NODES

    def closed_to_next(self, queue: Queue, fleet: Fleet, now_ms: int) -> frozenset[str]:
        """The nodes that a submission or its next task avoids."""
        history = self.get(queue.submission)
        if history is None:
            return _NO_NODES
        next_task = next(iter(queue.waiting), 0)
        return history.avoided | self.closed_to(next_task, fleet, now_ms)

    def describe_wait(self, queue: Queue, fleet: Fleet, now_ms: int, ahead_ms: int) -> str:
        """Return the part of a reason that says why and until when a submission's next retry waits."""
        history = self.get(queue.submission)
        if history is None:
            return ""
        task = next(iter(history.urgent or queue.next_group()), 0)
        wait = history.wait_of(task, fleet, now_ms)
        if wait is None:
            return ""
        nodes = _listed(sorted(wait.closed))
        until = time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime((wait.until_ms + ahead_ms) // 1000))
        if wait.closed - history.retries[queue.ranks_of(task).start].failed_on:
            return f"; its tasks failed on {nodes}, so {name_of(task)} waits for another node until {until}"
        return f"; {name_of(task)} failed on {nodes}, so its retry waits for another node until {until}"

    def is_in_doubt(self, queue: Queue, node: str) -> bool:
        """Whether a node may be broken, so that its quick failures must not earn it more tasks."""
        history = self.get(queue.submission)
        if history is None:
            return False
        is_undecided = node not in queue.succeeded_on and 0 < history.failures_on(node) < SUSPECT_FAILURES
        return is_undecided or node in history.avoided

    def warnings(self) -> Iterator[Alarm]:
        arrays = defaultdict(list)
        for submission in sorted(self._with_suspects & self.keys()):
            for node in self[submission].avoided:
                arrays[node].append(str(submission))
        for node in sorted({*arrays, *self.evidence}):
            if node in arrays:
                problem = (
                    f"the tasks of {_listed(arrays[node])} fail on {node} but not elsewhere, so they avoid it"
                )
            else:
                problem = (
                    f"task {name_of(self.evidence[node].task)} failed on {node}, and then succeeded elsewhere"
                )
            yield Alarm("TASKS_FAILING", f"{problem}; check its mounts, drivers and programs", node)


def _move_to_end(ordered: dict[int, None], tasks: list[int]) -> None:
    for task in tasks:
        ordered[task] = ordered.pop(task)


def _listed(names: list[str]) -> str:
    more = f" and {len(names) - MAX_NAMED} more" if len(names) > MAX_NAMED else ""
    return ", ".join(names[:MAX_NAMED]) + more
