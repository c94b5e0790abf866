"""The leader's in-memory view of nodes and unfinished tasks.

It is built once from the tables, when a member begins to lead, and from then on events move it; nothing else
does. So a plan that was refused, or lost with its answer, leaves no trace here, and the next round plans
anew.

Tasks of one submission are interchangeable, and so are submissions that want the same: they stand in one
**line**, the oldest first. However many wait, a round looks at the heads of a few lines. Nodes stand in a
**ranking**, the emptiest first: a heap in which an outdated entry is skipped by its number.
"""

from __future__ import annotations

import heapq
from collections import Counter
from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

import msgspec

from raftos.common.histogram import Histogram
from raftos.levels import TASKS_SINCE
from raftos.scheduler.forecast import Forecaster
from raftos.state.domains.agents import Agent
from raftos.state.domains.tasks import (
    ASSIGNED,
    NUMBER_BITS,
    PENDING,
    RUNNING,
    STOPPING,
    Demand,
    rank_of,
    task_of,
)
from raftos.state.domains.tasks.lifecycle import PARKED_MS
from raftos.state.domains.tasks.queries import OpenSubmission, OpenTask
from raftos.state.events import EventBatch

WAIT_BUCKETS_S = (0.01, 0.1, 0.5, 1.0, 5.0, 15.0, 60.0, 300.0, 900.0, 3600.0, 21600.0)
FAILED_STARTS = 3
REST_MS = 60_000
"""A node on which so many starts in a row failed is given nothing for so long."""
LOAD_STEPS = 10
"""Live load counts in tenths, so that a node does not change its rank with every report."""

_decode = msgspec.msgpack.Decoder(list[tuple[int, dict[str, Any]]]).decode


class Ranked(NamedTuple):
    """An entry in the heap of nodes, least used first. It is outdated once the node has another `rank`."""

    used: float
    load: int
    name: str
    rank: int


class TaskLocation(msgspec.Struct, gc=False):
    """Where an open task is: its node, its attempt, and whether it may run."""

    node: str
    attempt: int
    state: int
    node_fault: bool = False
    """Its node reported that it cannot start tasks."""


class Node(msgspec.Struct):
    """A machine: what it has, what of it is free, and what it holds."""

    name: str
    agent: Agent | None = None
    """The record of whoever has, or had, this name."""
    is_known: bool = False
    alive: bool = False
    draining: bool = False
    capacity: dict[str, int] = {}
    free: dict[str, int] = {}
    labels: dict[str, str] = {}
    level: int = TASKS_SINCE
    tasks: set[int] = set()
    too_large: set[int] = set()
    """Those of them that it could not start any more: it has less than it had."""
    load: int = 0
    forecaster: Forecaster = msgspec.field(default_factory=Forecaster)
    failed_starts: int = 0
    rests_until_ms: int = 0
    obstacle: str = ""
    """Why the last one did not start, as its agent says it."""
    rank: int = 0
    """The number of its present entry in the ranking."""

    def used(self, free: dict[str, int]) -> float:
        """The share in use of what is scarcest here, if so much is free."""
        shares = [1 - free[name] / most for name, most in self.capacity.items() if most]
        return max(shares, default=0.0)


LineKey = tuple[int, frozenset[tuple[str, int]], frozenset[tuple[str, str]], int, int]


class Queue(msgspec.Struct):
    """The tasks of one submission that wait, and how many are under way."""

    number: int
    demand: Demand
    line: LineKey
    since_ms: int
    waits: bool
    """For other submissions, or for its end."""
    waiting: dict[int, None] = {}
    under_way: int = 0
    explained: str = ""
    usual_ms: float | None = None
    """How long its tasks take, rather more than less; None until one has ended."""
    blocked: str = ""
    """Why its secrets cannot be delivered now."""

    def most(self) -> int:
        """How many of it may be placed now."""
        if self.waits or self.blocked:
            return 0
        parallel = self.demand.parallel
        return len(self.waiting) if parallel is None else min(len(self.waiting), parallel - self.under_way)


class DemandQueue(msgspec.Struct):
    """Submissions that want the same. `order` is a heap of their numbers, some of which left again."""

    key: LineKey
    members: set[int] = set()
    order: list[int] = []
    known: set[int] = set()
    """What is in `order`."""

    def add(self, number: int) -> None:
        self.members.add(number)
        if number not in self.known:
            self.known.add(number)
            heapq.heappush(self.order, number)
        if len(self.order) > 2 * len(self.members) + 16:
            self.order = sorted(self.members)
            self.known = set(self.members)

    def discard(self, number: int) -> None:
        self.members.discard(number)
        while self.order and self.order[0] not in self.members:
            self.known.discard(heapq.heappop(self.order))

    def oldest_first(self) -> Iterator[int]:
        """Walk the heap in order without copying it, so that the cost depends on how many are taken."""
        order = self.order
        frontier = [(order[0], 0)] if order else []
        while frontier:
            number, position = heapq.heappop(frontier)
            for child in range(2 * position + 1, min(2 * position + 3, len(order))):
                heapq.heappush(frontier, (order[child], child))
            if number in self.members:
                yield number


class SchedulerCache:
    """Built for one leader. Times are milliseconds of cluster time."""

    def __init__(self) -> None:
        self.nodes: dict[str, Node] = {}
        self.names: dict[str, str] = {}
        """The name of each agent, by its id."""
        self.queues: dict[int, Queue] = {}
        self.lines: dict[LineKey, DemandQueue] = {}
        self.places: dict[int, TaskLocation] = {}
        self.ahead: set[int] = set()
        """Those of them that may not run yet."""
        self.avoid: dict[int, str] = {}
        """Where a task that waits was last, and did not get on."""
        self.resting: list[tuple[int, int]] = []
        """A heap of times and tasks that are not placed before; some have moved on since."""
        self.asleep: set[int] = set()
        """The tasks that still rest."""
        self.ranking: list[Ranked] = []
        self._used: dict[str, None] = {}
        self.changes = 0
        """Grows with whatever may give a planner something to do."""
        self._news: dict[str, list[tuple[int, int]]] = {}
        """Nodes for which there is something new, each with the attempts that may start."""
        self._ended_now: set[int] = set()
        """Tasks that ended with this entry, and did not succeed."""
        self.ended: Counter[str] = Counter()
        """Tasks that ended under this leader, by state."""
        self.waits = Histogram(WAIT_BUCKETS_S)
        self.unchecked: set[int] = set()
        """Submissions whose secrets must be checked before the next placement."""
        self.unexplained: set[int] = set()
        """Submissions whose `blocked` has changed and is not recorded yet."""
        self.has_blocked = False
        """Whether any submission was blocked under this leader."""
        self.has_ended = False
        """Whether a submission ended, or began to, since somebody looked."""
        self.cancelled: set[int] = set()
        """Submissions of which something was cancelled. Whether it is all of it, the tables say (`hold`)."""

    # From the tables

    def load(
        self,
        submissions: Iterable[OpenSubmission],
        tasks: Iterable[OpenTask],
        agents: Iterable[Agent],
        now_ms: int,
    ) -> None:
        """Fill an empty board."""
        for each in submissions:
            self._queue(each.id, each.demand, each.created_ms, waits=each.waits).explained = each.explained
        for task in tasks:
            if task.state == PENDING:
                self._wait(task.id, task.not_before_ms, now_ms)
            else:
                self._place(task.id, TaskLocation(task.node or "", task.attempt, task.state))
        for agent in agents:
            self.know(agent)
        self._rank_used()

    def know(self, agent: Agent) -> None:
        """Take in how a machine is recorded now."""
        node = self._node(agent.name)
        if node.agent is not None:
            self.names.pop(node.agent.id, None)
        node.agent, node.is_known = agent, True
        self.names[agent.id] = agent.name
        node.alive, node.draining = agent.state == "alive", agent.draining
        node.capacity, node.free = agent.capacity, agent.capacity.copy()
        node.level = agent.supported_level
        node.too_large.clear()
        for task in node.tasks:  # It may have some of what it did not have a moment ago.
            demand = self.queues[task >> NUMBER_BITS].demand
            self._use(node, demand, 1)
            if any(agent.capacity.get(name, 0) < amount for name, amount in demand.needs.items()):
                node.too_large.add(task)
        node.labels = {**agent.labels, "node": agent.name}
        self.rank(node)

    def note_explained(self, explained: Iterable[tuple[int, str]]) -> None:
        """Why these submissions wait is on record now."""
        for number, sentence in explained:
            if number in self.queues:
                self.queues[number].explained = sentence
                if sentence == self.queues[number].blocked:
                    self.unexplained.discard(number)

    def forget(self, name: str) -> None:
        """A machine that is known no more; what it held is still there until it is lost."""
        node = self.nodes.get(name)
        if node is not None:
            if node.agent is not None:
                self.names.pop(node.agent.id, None)
            node.is_known = node.alive = False
            self.rank(node)

    # From the events

    def follow(self, told: EventBatch) -> list[str]:
        """Move the board on by the events of one entry; the names of agents to look up anew."""
        if b"tasks." not in told.body and b"agents." not in told.body:
            return []
        agents = []
        self._ended_now.clear()
        for _, event in _decode(told.body):
            kind = event["type"]
            if kind.startswith("agents."):
                agents.append(event["name"])
            elif kind.startswith("tasks."):
                getattr(self, "_" + kind.removeprefix("tasks."))(event, told.time_ms)
        self._rank_used()
        self.changes += 1
        return agents

    def _submitted(self, event: dict[str, Any], now_ms: int) -> None:
        number, first = int(event["id"]), event["first"]
        queue = self._queue(number, _demand(event["demand"]), now_ms, waits=event["waits"])
        at = number << NUMBER_BITS | first
        queue.waiting.update(dict.fromkeys(range(at, at + event["count"])))
        self._line_up(queue)

    def _released(self, event: dict[str, Any], _now_ms: int) -> None:
        queue = self.queues.get(int(event["id"]))
        if queue is not None:
            queue.waits = False
            self._line_up(queue)

    def _assigned(self, event: dict[str, Any], now_ms: int) -> None:
        state = RUNNING if event["started"] else ASSIGNED
        for name, attempt in zip(event["tasks"], event["attempts"], strict=True):
            task = task_of(name)
            self._leave_queue(task)
            self._place(task, TaskLocation(event["node"], attempt, state))
            if state == RUNNING:
                self._observe_wait(task, now_ms)
        self._news.setdefault(event["node"], [])

    def _started(self, event: dict[str, Any], now_ms: int) -> None:
        started = self._news.setdefault(event["node"], [])
        for task in map(task_of, event["tasks"]):
            self.places[task].state = RUNNING
            self.ahead.discard(task)
            started.append((task, self.places[task].attempt))
            self._observe_wait(task, now_ms)
            together = self.queues[task >> NUMBER_BITS].demand.together or 1
            if rank_of(task, together) == 0:  # The other ranks wait for the head's ports.
                for place in filter(None, map(self.places.get, range(task + 1, task + together))):
                    self._news.setdefault(place.node, [])

    def _observe_wait(self, task: int, now_ms: int) -> None:
        self.waits.observe((now_ms - self.queues[task >> NUMBER_BITS].since_ms) / 1000)

    def _stopping(self, event: dict[str, Any], _now_ms: int) -> None:
        for task in map(task_of, event["tasks"]):
            self.places[task].state = STOPPING
            self.ahead.discard(task)
            self.cancelled.add(task >> NUMBER_BITS)
        self._news.setdefault(event["node"], [])

    def _returned(self, event: dict[str, Any], now_ms: int) -> None:
        number, why = int(event["id"]), event["why"]
        if event["demand"] is not None:
            self._queue(number, _demand(event["demand"]), now_ms, waits=False)
            self._released(event, now_ms)
            self._ended_now.clear()
        for task in map(task_of, event["tasks"]):
            place = self._lift(task)
            if place is not None:
                if why != "recalled" or place.node_fault:
                    self.avoid[task] = place.node
                self._note_start(place.node, now_ms, failed=why == "not_started" or place.node_fault)
            # Given back, and ended with another one of its group a moment later: that is told first.
            if task not in self._ended_now:
                self._wait(task, event["not_before_ms"], now_ms)

    def _ended(self, event: dict[str, Any], now_ms: int) -> None:
        self.ended[event["state"]] += len(event["tasks"])
        for task in map(task_of, event["tasks"]):
            place = self._lift(task)
            if place is None:
                self._leave_queue(task)
                self._line_up(self.queues[task >> NUMBER_BITS])
            elif event["state"] == "succeeded":
                self._note_start(place.node, now_ms, failed=False)
        if event["state"] != "succeeded":
            self._ended_now.update(map(task_of, event["tasks"]))
        if event["state"] == "cancelled" and event["open"]:
            self.cancelled.add(int(event["id"]))
        if not event["open"]:
            self.has_ended = True
            self._drop(int(event["id"]))

    def hold(self, number: int) -> None:
        """Place no more of a submission: it is being cancelled, a thousand tasks at a time."""
        self.has_ended = True
        if (queue := self.queues.get(number)) is not None:
            queue.waits = True
            self._line_up(queue)

    def block(self, number: int, reason: str) -> None:
        """Place no tasks of a submission; an empty reason ends that."""
        queue = self.queues[number]
        if queue.blocked != reason:
            queue.blocked, self.has_blocked = reason, True
            self.unexplained.add(number)
            self._line_up(queue)

    # Tasks

    def _queue(self, number: int, demand: Demand, since_ms: int, *, waits: bool) -> Queue:
        queue = self.queues.get(number)
        if queue is None:
            key = (
                demand.priority,
                frozenset(demand.needs.items()),
                frozenset(demand.where.items()),
                demand.together or 1,
                demand.level,
            )
            queue = self.queues[number] = Queue(number, demand, key, since_ms, waits)
            if demand.secrets:
                self.unchecked.add(number)
        return queue

    def _line_up(self, queue: Queue) -> None:
        """Have the submission stand in its line if any of its tasks may be placed, and only then."""
        line = self.lines.get(queue.line)
        if queue.most() > 0:
            if line is None:
                line = self.lines[queue.line] = DemandQueue(queue.line)
            line.add(queue.number)
        elif line is not None:
            self._leave_line(line, queue.number)

    def _leave_line(self, line: DemandQueue, number: int) -> None:
        line.discard(number)
        if not line.members:
            del self.lines[line.key]

    def _wait(self, task: int, not_before_ms: int, now_ms: int) -> None:
        queue = self.queues[task >> NUMBER_BITS]
        if not_before_ms > now_ms:
            if not_before_ms != PARKED_MS:
                heapq.heappush(self.resting, (not_before_ms, task))
            self.asleep.add(task)
            queue.waiting.pop(task, None)
        else:
            self.asleep.discard(task)
            queue.waiting[task] = None
        self._line_up(queue)

    def release_due(self, now_ms: int) -> None:
        """Let tasks and nodes whose rest is over take part again."""
        while self.resting and self.resting[0][0] <= now_ms:
            _, task = heapq.heappop(self.resting)
            if task in self.asleep:
                self._wait(task, 0, now_ms)

    def _leave_queue(self, task: int) -> None:
        self.avoid.pop(task, None)
        self.asleep.discard(task)
        queue = self.queues.get(task >> NUMBER_BITS)
        if queue is not None:
            queue.waiting.pop(task, None)

    def _place(self, task: int, place: TaskLocation) -> None:
        queue = self.queues[task >> NUMBER_BITS]
        queue.under_way += 1
        self._line_up(queue)
        self.places[task] = place
        if place.state == ASSIGNED:
            self.ahead.add(task)
        node = self._node(place.node)
        node.tasks.add(task)
        self._use(node, queue.demand, 1)

    def _lift(self, task: int) -> TaskLocation | None:
        """Take a task from its node."""
        place = self.places.pop(task, None)
        if place is not None:
            self.ahead.discard(task)
            queue, node = self.queues[task >> NUMBER_BITS], self._node(place.node)
            queue.under_way -= 1
            node.tasks.discard(task)
            self._use(node, queue.demand, -1)
            self._line_up(queue)
            self._news.setdefault(place.node, [])
        return place

    def _drop(self, number: int) -> None:
        self.unchecked.discard(number)
        self.unexplained.discard(number)
        queue = self.queues.pop(number, None)
        if queue is not None and (line := self.lines.get(queue.line)) is not None:
            self._leave_line(line, number)

    # Nodes

    def _node(self, name: str) -> Node:
        node = self.nodes.get(name)
        if node is None:
            node = self.nodes[name] = Node(name)
        return node

    def _use(self, node: Node, demand: Demand, times: int) -> None:
        free = node.free
        for name, amount in demand.needs.items():
            if name in free:
                free[name] -= amount * times
        self._used[node.name] = None

    def _rank_used(self) -> None:
        """Rank those anew whose room has changed, each once for all tasks of an entry."""
        for name in self._used:
            self.rank(self.nodes[name])
        self._used.clear()

    def _note_start(self, name: str, now_ms: int, *, failed: bool) -> None:
        node = self._node(name)
        node.failed_starts = node.failed_starts + 1 if failed else 0
        if node.failed_starts >= FAILED_STARTS:
            node.rests_until_ms = now_ms + REST_MS

    def failing(self, now_ms: int) -> dict[str, str]:
        """The nodes that rest because nothing starts there, by name, each with the reason."""
        return {node.name: node.obstacle for node in self.nodes.values() if node.rests_until_ms > now_ms}

    @property
    def has_news(self) -> bool:
        """Whether there is something new for any node."""
        return bool(self._news)

    def take_news(self) -> list[tuple[str, list[tuple[int, int]]]]:
        """The nodes for which there is something new, with the attempts that may start; each once."""
        news, self._news = self._news, {}
        return list(news.items())

    def report(self, name: str, load: float) -> None:
        """How busy a machine says it is."""
        node = self._node(name)
        step = int(load * LOAD_STEPS)
        if node.load != step:
            node.load = step
            self.rank(node)

    def took(self, task: int, wall_ms: float) -> None:
        """How long a task ran. One that took long counts at once, short ones little by little."""
        queue = self.queues.get(task >> NUMBER_BITS)
        if queue is not None:
            before = wall_ms if queue.usual_ms is None else queue.usual_ms
            queue.usual_ms = max(wall_ms, before + (wall_ms - before) / 8)

    def rank(self, node: Node) -> None:
        """Give a node its place in the ranking, after it changed."""
        node.rank += 1
        if node.alive and not node.draining:
            heapq.heappush(self.ranking, Ranked(node.used(node.free), node.load, node.name, node.rank))
        if len(self.ranking) > 4 * len(self.nodes) + 16:
            self.ranking = [entry for entry in self.ranking if self.nodes[entry.name].rank == entry.rank]
            heapq.heapify(self.ranking)


def _demand(event: dict[str, Any]) -> Demand:
    return msgspec.convert(event, Demand)
