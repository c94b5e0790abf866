"""Simulated users who compete for the task nodes, and the invariants of fair share and of policy limits.

The checks read the tables and the committed events, not the scheduler's cache, so they also hold a new leader
to the shares of the previous one.
"""

from collections import Counter, defaultdict
from contextlib import suppress

from raftos.errors import LimitReached
from raftos.scheduler import placement
from raftos.state.domains.access import PolicyLimits
from raftos.state.domains.tasks import CORE, PENDING
from raftos.state.domains.tasks.lifecycle import demand_of
from raftos.state.domains.tasks.queries import open_tasks, submission_of_task
from tests.simulation.history import Violation
from tests.simulation.system.replacements import NODE_CPU
from tests.simulation.system.workloads import Tasks

PASSWORD = "a simulated password"
LIMITS = {
    "teams0": PolicyLimits(),
    "teams1": PolicyLimits(queued=12),
    "teams2": PolicyLimits(cpu=2 * CORE, queued=4),
}
"""By user. Each has the name of its client."""


class Teams(Tasks):
    clients, pause_s = len(LIMITS), 4.0

    async def prepare(self, client):
        await super().prepare(client)
        for name, limits in LIMITS.items():
            await client.access.set_policy(name, write=("tasks",))
            await client.access.set_limits(name, limits)
            await client.access.put_user(name, "user", password=PASSWORD, policies=[name])
            self.tokens[name] = (await client.access.login(name, PASSWORD)).token
        plan = placement.plan

        def checked_plan(cache, now_ms, in_flight, budget):
            in_flight = list(in_flight)
            assignments = plan(cache, now_ms, in_flight=in_flight, budget=budget)
            # The tables do not have the assignments in flight yet.
            if assignments and not in_flight and not self.runtime.current.is_killed:
                check_fair_share(self.runtime.current.host.driver._machine._db, assignments, now_ms)
            return assignments

        self.cluster.patch.setattr(placement, "plan", checked_plan)

    async def step(self, client, name):
        with suppress(LimitReached):
            await self.submit(client, self.random.choice((None, 3, 4)))

    async def verify(self, client):
        await super().verify(client)
        submitted = [event.fields["id"] for event in self.events if event.type == "tasks.submitted"]
        users = {each: (await client.tasks.show(each)).principal.removeprefix("user:") for each in submitted}
        check_limits(self.events, users)


def check_fair_share(db, assignments, now_ms):
    """Raise Violation if free capacity goes to a user while one with a smaller share gets nothing."""
    held, used, pending, owners = Counter(), Counter(), defaultdict(list), {}
    for task in open_tasks(db):
        kept = submission_of_task(db, task.id)
        user = owners[task.id] = kept.origin and kept.origin.principal.removeprefix("user:")
        if task.state != PENDING:
            held[user] += demand_of(kept).needs["cpu"]
            used[task.node] += demand_of(kept).needs["cpu"]
        elif task.not_before_ms <= now_ms:
            pending[user].append(task)
    served = {owners[task] for each in assignments for task in each.tasks}
    first = [owners[each.tasks[0]] for each in assignments if used[each.node] + CORE <= NODE_CPU]
    for user in LIMITS.keys() & pending.keys() - served:
        # A task that ran before may be waiting for another node.
        is_ready = not any(task.attempt for task in pending[user])
        if is_ready and held[user] != LIMITS[user].cpu:
            for other in LIMITS.keys() & first:
                if held[other] > held[user]:
                    raise Violation(f"{other} went before {user}, although the shares were {dict(held)}")


def check_limits(events, users):
    """Raise Violation if, at any revision, a user held more cores or queued more tasks than allowed."""
    states = {}
    for event in events:
        kind, fields = event.type, event.fields
        if kind == "tasks.submitted":
            numbers = range(fields["first"], fields["first"] + fields["count"])
            tasks = [f"{fields['id']}.{number}" if number else fields["id"] for number in numbers]
        elif kind in {"tasks.assigned", "tasks.started", "tasks.returned", "tasks.ended"}:
            tasks = fields["tasks"]
        else:
            continue
        state = {"tasks.assigned": "running" if fields.get("started") else "assigned", **_STATES}[kind]
        for task in tasks:
            states[task] = users[task.partition(".")[0]], state
        counts = Counter(states.values())
        user = states[tasks[0]][0] if tasks else ""
        for name, limits in LIMITS.items():
            if limits.cpu and (counts[name, "assigned"] + counts[name, "running"]) * CORE > limits.cpu:
                raise Violation(f"{name} holds more cores than its limit at revision {event.revision}")
        is_request = kind == "tasks.submitted" or fields.get("why") == "retried"
        limit = LIMITS.get(user, PolicyLimits()).queued
        if is_request and limit and counts[user, "pending"] + counts[user, "assigned"] > limit:
            raise Violation(f"{user} queued more tasks than its limit at revision {event.revision}")


_STATES = {
    "tasks.submitted": "pending",
    "tasks.returned": "pending",
    "tasks.started": "running",
    "tasks.ended": "ended",
}
