"""The rules of docs/scheduler.md, checked on the result of a round by reading the tables."""

from collections import Counter, defaultdict
from typing import NamedTuple

from raftos.state.domains.agents.domain import all_agents
from raftos.state.domains.tasks import NUMBER_BITS, PENDING, Demand
from raftos.state.domains.tasks.lifecycle import demand_of
from raftos.state.domains.tasks.queries import open_submissions, open_tasks, submission_of_task


class Request(NamedTuple):
    owner: str
    demand: Demand
    created_ms: int

    def minutes(self, now_ms):
        return (now_ms - self.created_ms) / 60_000


class Outcome:
    """`limits` has the cores that some owners may hold. `excused` are the nodes and submissions with a
    reservation or a backoff, to which the rules of order do not apply.
    """

    def __init__(self, db, assignments, now_ms, limits, excused):
        self.now_ms, self.limits, self.excused = now_ms, limits, excused
        self.nodes = {each.name: each for each in all_agents(db) if each.state == "alive"}
        self.given = {task: each.node for each in assignments for task in each.tasks}
        self.requests = {}
        for each in open_submissions(db, 0, 2**62):
            kept = submission_of_task(db, each.id << NUMBER_BITS)
            owner = kept.origin.principal if kept.origin else ""
            self.requests[each.id] = Request(owner, demand_of(kept), each.created_ms)
        self.used, self.before, self.after = (defaultdict(Counter) for _ in range(3))
        self.waiting = {}
        for task in open_tasks(db):
            request = self.requests[task.id >> NUMBER_BITS]
            if task.state != PENDING:
                self.before[request.owner].update(request.demand.needs)
            if node := task.node if task.state != PENDING else self.given.get(task.id):
                self.used[node].update(request.demand.needs)
                self.after[request.owner].update(request.demand.needs)
            elif not task.attempt and request.owner not in limits:  # A retry may wait for another node.
                self.waiting[task.id >> NUMBER_BITS] = request

    def count(self, name, demand, returned=()):
        """How many such tasks fit on a node, without the needs `returned`."""
        node = self.nodes[name]
        if node.draining or any(node.labels.get(label) != value for label, value in demand.where.items()):
            return 0
        free = Counter(node.capacity) + Counter(returned) - self.used[name]
        return min(free[resource] // amount for resource, amount in demand.needs.items())

    def share(self, held):
        total = sum((Counter(node.capacity) for node in self.nodes.values()), Counter())
        return max((amount / total[name] for name, amount in held.items() if total[name]), default=0)

    def misplaced(self):
        for task, name in self.given.items():
            owner, demand, _ = self.requests[task >> NUMBER_BITS]
            if not self.count(name, demand, demand.needs):
                yield f"{name} cannot run {demand}"
            if owner in self.limits and self.after[owner]["cpu"] > self.limits[owner]:
                yield f"{owner} is over its limit"
            if demand.together and task >> NUMBER_BITS in self.waiting:
                yield f"a group was split: {demand}"

    def left_idle(self):
        for number, request in self.waiting.items():
            room = sum(self.count(name, request.demand) for name in self.nodes.keys() - self.excused)
            if room >= (request.demand.together or 1):
                yield f"{number} waits although it fits: {request}"

    def overtaken(self):
        """A task must not take the room of one whose turn came first."""
        longest = max((each.minutes(self.now_ms) for each in self.requests.values()), default=0)
        for task, name in self.given.items():
            placed = self.requests[task >> NUMBER_BITS]
            if name in self.excused or task >> NUMBER_BITS in self.excused:
                continue
            for number, other in self.waiting.items():
                if other.demand.together or not self.count(name, other.demand, placed.demand.needs):
                    continue
                lead = other.demand.priority - placed.demand.priority + other.minutes(placed.created_ms)
                if other.owner == placed.owner:
                    is_first = (lead, task >> NUMBER_BITS) > (0, number)
                else:
                    is_smaller = self.share(self.after[other.owner]) < self.share(self.before[placed.owner])
                    is_first = lead > longest + 1 or (lead >= 0 and is_smaller)
                if is_first:
                    yield f"{placed} went to {name} before {other}"
