"""Simulated users who compete for the task nodes, and the invariants of fair share and of policy limits.

The checks read the tables and the committed events, not the scheduler's cache, so they also hold a new leader
to the shares of the previous one.
"""

from collections import Counter, defaultdict

from raftos.state.domains.access import AttachPolicy, Origin, PolicyLimits, PutUser, SetLimits, SetPolicy
from raftos.state.domains.tasks import CORE, PENDING, Show, Submit
from raftos.state.domains.tasks.lifecycle import demand_of
from raftos.state.domains.tasks.queries import open_tasks, submission_of_task
from tests.simulation.history import Violation
from tests.simulation.machines import Submitter

LIMITS = {"ann": PolicyLimits(), "bob": PolicyLimits(queued=12), "cy": PolicyLimits(cpu=2 * CORE, queued=4)}
NODE_CPU = 4 * CORE


class TeamUser(Submitter):
    """Creates its user and policy, and then submits as that user."""

    def __init__(self, world, name):
        super().__init__(world, name)
        self.pace_s *= 2
        self._origin = Origin(f"user:{name}")
        self._setup = [
            PutUser(name, "user"),
            SetPolicy(name, write=("tasks",)),
            SetLimits(name, LIMITS[name]),
            AttachPolicy(name, self._origin.principal),
        ]

    def go(self):
        if not self._setup:
            super().go()
        elif not self.stopped:
            self.command(self._setup[0], self._set_up)

    def _set_up(self, asked):
        if getattr(asked.result, "value", None) is None:
            self._next()
        else:
            del self._setup[0]
            self.go()

    def submission(self, spec):
        return Submit(spec, count=self.world.random.choice((None, 3, 6)), origin=self._origin)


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


def check_limits(ledger, node):
    """Raise Violation if, at any revision, a user held more cores or queued more tasks than allowed."""
    users, states = {}, {}
    for event in ledger.events:
        kind, fields = event.type, event.fields
        if kind == "tasks.submitted":
            users[fields["id"]] = (node.reader.query(Show(fields["id"])).principal or "").removeprefix(
                "user:"
            )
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
