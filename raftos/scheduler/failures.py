"""Keeps tasks away from the nodes on which their command fails, such as one that lacks a mount.

A retry waits up to `RETRY_WAIT_MS` for a node on which its task has not failed, if there is one.

A node is **suspect** for an array once several of its tasks have failed there in a row. While the array is
healthy on another node, it **avoids** its suspects: they get no retries, and first attempts only after a
backoff. One success clears a node.

All of this concerns one submission, so it never affects other work. Groups are left out, because all their
tasks fail together. A new leader starts from the last node of each pending retry.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping

import msgspec

from raftos.rpc.cluster import Alarm
from raftos.scheduler.fleet import MAX_NAMED, Fleet
from raftos.scheduler.nodes import TaskLocation
from raftos.scheduler.queues import Queue
from raftos.state.domains.tasks import NUMBER_BITS

RETRY_WAIT_MS = 60_000
SUSPECT_FAILURES = 3
SUSPECT_FAILURES_AFTER_SUCCESS = 10
FIRST_BACKOFF_MS = 2 * 60_000
MAX_BACKOFF_MS = 60 * 60_000
HEALTHY_MS = 5 * 60_000
"""How long an array counts as healthy after it last ran on a node that is not suspect."""
REVIEW_MS = 1_000
_NONE: frozenset[str] = frozenset()


class _Streak(msgspec.Struct):
    """The tasks that have failed on one node since the last success there."""

    tasks: set[int] = set()
    backoff_ms: int = 0
    until_ms: int = 0


class _History:
    """The failures of one submission."""

    def __init__(self, queue: Queue, now_ms: int) -> None:
        self.queue = queue
        self.demand = queue.demand
        """As submitted. That of the queue also excludes the nodes in backoff."""
        self.retries: dict[int, tuple[frozenset[str], int]] = {}
        """Where each unfinished task has failed, and until when it waits for another node."""
        self.streaks: dict[str, _Streak] = {}
        self.avoided = _NONE
        self.healthy_ms = now_ms

    def failures_on(self, node: str) -> int:
        return len(self.streaks[node].tasks) if node in self.streaks else 0

    def is_suspect(self, node: str) -> bool:
        limit = SUSPECT_FAILURES_AFTER_SUCCESS if node in self.queue.succeeded_on else SUSPECT_FAILURES
        return self.failures_on(node) >= limit

    def review(self, fleet: Fleet, running: Counter[str], now_ms: int) -> bool:
        """Decide which nodes to avoid, given its running tasks by node. True if the queue has changed."""
        queue = self.queue
        suspects = frozenset(filter(self.is_suspect, self.streaks))
        working = queue.succeeded_on.keys() | {
            name for name in running if running[name] > self.failures_on(name)
        }
        healthy = (working - suspects) & fleet.names
        if not healthy.isdisjoint(running):
            self.healthy_ms = now_ms
        self.avoided = suspects if healthy and now_ms < self.healthy_ms + HEALTHY_MS else _NONE
        names = sorted(self.avoided)
        resting = (name for name in names if now_ms < self.streaks[name].until_ms)
        before = queue.demand, queue.avoidance
        queue.demand = msgspec.structs.replace(
            self.demand, exclude_nodes=(*self.demand.exclude_nodes, *resting)
        )
        queue.avoidance = f"; it avoids {_listed(names)}, where its tasks only fail" if names else ""
        return (queue.demand, queue.avoidance) != before


class Failures(dict[int, _History]):
    """By submission. One without a failure has no entry."""

    def __init__(self) -> None:
        super().__init__()
        self._with_suspects: set[int] = set()
        self._review_ms = 0

    def note_failure(self, queue: Queue, task: int, node: str, now_ms: int) -> None:
        if (queue.demand.together or 1) > 1:
            return
        if (history := self.get(queue.number)) is None:
            history = self[queue.number] = _History(queue, now_ms)
        earlier = self.nodes_of(task)
        history.retries[task] = earlier | {node}, now_ms + RETRY_WAIT_MS
        if earlier - {node} and node in queue.succeeded_on:  # The task is at fault, and not its nodes.
            for streak in filter(None, map(history.streaks.get, earlier)):
                streak.tasks.discard(task)
            return
        streak = history.streaks.setdefault(node, _Streak())
        streak.tasks.add(task)
        if history.is_suspect(node):
            self._with_suspects.add(queue.number)
            if now_ms >= streak.until_ms:
                streak.backoff_ms = min(2 * streak.backoff_ms or FIRST_BACKOFF_MS, MAX_BACKOFF_MS)
                streak.until_ms = now_ms + streak.backoff_ms
                self._review_ms = 0

    def note_end(self, queue: Queue, task: int, node: str, state: str, now_ms: int) -> None:
        if state == "failed":
            self.note_failure(queue, task, node, now_ms)
        if history := self.get(queue.number):
            history.retries.pop(task, None)
            if state == "succeeded":
                history.healthy_ms = now_ms
                if history.streaks.pop(node, None) and node in history.avoided:
                    self._review_ms = 0

    def review(self, fleet: Fleet, places: Mapping[int, TaskLocation], now_ms: int) -> list[Queue]:
        """Update the nodes that arrays avoid, and return the queues that must be indexed again."""
        if not self._with_suspects or now_ms < self._review_ms:
            return []
        self._review_ms = now_ms + REVIEW_MS
        running = {number: Counter[str]() for number in sorted(self._with_suspects) if number in self}
        for task, place in places.items():
            if task >> NUMBER_BITS in running:
                running[task >> NUMBER_BITS][place.node] += 1
        self._with_suspects = {
            each for each in running if any(map(self[each].is_suspect, self[each].streaks))
        }
        return [self[each].queue for each in running if self[each].review(fleet, running[each], now_ms)]

    def nodes_of(self, task: int) -> frozenset[str]:
        """The nodes on which an unfinished task has failed."""
        history = self.get(task >> NUMBER_BITS)
        return history.retries[task][0] if history and task in history.retries else _NONE

    def closed_to(self, task: int, fleet: Fleet, now_ms: int) -> frozenset[str]:
        """The nodes that a retry must not use now, even if no other is free."""
        if not (failed := self.nodes_of(task)):
            return _NONE
        history = self[task >> NUMBER_BITS]
        closed = failed | history.avoided
        others = (node for node in fleet.nodes if node.name not in closed and node.rests_until_ms <= now_ms)
        if now_ms < history.retries[task][1] and any(node.emptied.count(history.queue) for node in others):
            return closed
        return history.avoided

    def closed_to_next(self, queue: Queue, fleet: Fleet, now_ms: int) -> frozenset[str]:
        """The nodes that a submission or its next task avoids."""
        if (history := self.get(queue.number)) is None:
            return _NONE
        return history.avoided | self.closed_to(next(iter(queue.waiting), 0), fleet, now_ms)

    def is_in_doubt(self, queue: Queue, node: str) -> bool:
        """Whether a node may be broken, so that its quick failures must not earn it more tasks."""
        if (history := self.get(queue.number)) is None:
            return False
        is_undecided = node not in queue.succeeded_on and 0 < history.failures_on(node) < SUSPECT_FAILURES
        return is_undecided or node in history.avoided

    def warnings(self) -> Iterator[Alarm]:
        arrays = defaultdict(list)
        for number in sorted(self._with_suspects & self.keys()):
            for node in self[number].avoided:
                arrays[node].append(str(number))
        for node, ids in sorted(arrays.items()):
            problem = f"the tasks of {_listed(ids)} fail on {node} but not elsewhere, so they avoid it"
            yield Alarm("TASKS_FAILING", f"{problem}; check its mounts, drivers and programs", node)


def _listed(names: list[str]) -> str:
    more = f" and {len(names) - MAX_NAMED} more" if len(names) > MAX_NAMED else ""
    return ", ".join(names[:MAX_NAMED]) + more
