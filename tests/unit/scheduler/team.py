"""Three users of a test cluster, and shorthands for their tasks."""

from collections import Counter
from itertools import chain

from raftos.levels import LEVEL
from raftos.rpc.agents import Ended, Heartbeat
from raftos.scheduler import preemption, stealing, waiting
from raftos.state.domains import agents, tasks
from raftos.state.domains.access import AttachPolicy, Origin, PolicyLimits, PutUser, SetLimits, SetPolicy
from raftos.state.domains.tasks import NUMBER_BITS, RUNNING, Spec, name_of, task_of
from tests.unit.scheduler.planned import TRUE, explain
from tests.unit.scheduler.task_mix import MINUTE_MS
from tests.unit.state.task_steps import settle

USERS = ("ann", "bob", "cy")
ANN = Origin("user:ann")


def needing(**needs):
    return Spec(("true",), needs=needs)


class Team:
    def __init__(self, cluster):
        self.cluster = cluster
        cluster.ok(SetPolicy("lab", write=("tasks", "service:")))
        cluster.do(*(PutUser(user, "user") for user in USERS))
        cluster.ok(AttachPolicy("lab", "user:ann"))

    def node(self, name="n1", cores=4, labels=(), **capacity):
        labels = dict.fromkeys(("isolated", *labels), "yes")
        capacity = {"cpu": cores * 1000, **capacity}
        self.cluster.ok(agents.Register(1, f"id-{name}", name, capacity=capacity, labels=labels, level=LEVEL))

    def limit(self, policy="lab", **limits):
        self.cluster.ok(SetLimits(policy, PolicyLimits(**limits)))

    def submit(self, user, spec=TRUE, **options):
        return self.cluster.submit(spec, origin=Origin(f"user:{user}"), **options)

    def settle(self):
        """Plan, recall and start as the leader and the agents do, until nothing changes."""
        cluster = self.cluster
        for _ in range(5):
            changes = cluster.cache.changes
            cluster.round()
            if recalled := stealing.plan(cluster.cache, cluster.now_ms):
                cluster.ok(tasks.Recall(1, tuple(recalled)))
            for task in sorted(cluster.cache.unstarted):
                self._start_if_it_fits(task)
            if changes == cluster.cache.changes:
                return self.running()
        raise AssertionError("the scheduler keeps changing its plan")

    def _start_if_it_fits(self, task):
        cache = self.cluster.cache
        place = cache.locations[task]
        node = cache.nodes[place.node]
        used = sum(
            cache.queues[each >> NUMBER_BITS].demand.needs["cpu"] for each in node.tasks - cache.unstarted
        )
        if used + cache.queues[task >> NUMBER_BITS].demand.needs["cpu"] <= node.capacity["cpu"]:
            self.cluster.ok(tasks.Start(1, (tasks.Starting(place.node, task, place.attempt),)))

    def _running(self):
        cache = self.cluster.cache
        return {
            task: cache.queues[task >> NUMBER_BITS].principal.removeprefix("user:")
            for task, place in cache.locations.items()
            if place.state == RUNNING
        }

    def running(self):
        return Counter(self._running().values())

    def end_one(self, user=None, after_ms=1_000):
        """End the oldest running task, of one user or of any."""
        self.cluster.now_ms += after_ms
        task = next(task for task, owner in self._running().items() if user in {None, owner})
        place = self.cluster.cache.locations[task]
        usage = tasks.Usage(wall_ms=10**9)
        self.cluster.end(place.node, name_of(task), place.attempt, exit_code=0, usage=usage)
        return self.settle()

    def waits_for(self, name):
        cluster = self.cluster
        cluster.now_ms += waiting.EXPLAIN_AFTER_MS
        if explained := explain(cluster.cache, cluster.now_ms):
            cluster.ok(tasks.Explain(1, tuple(explained)))
            cluster.cache.note_explained(explained)
        return cluster.ask(tasks.Show(name)).waits_for

    def rejected(self, command):
        [result] = self.cluster.do(command)
        assert result.code == "limit_reached"
        return result.message


def firm(cores=1, minutes=None, **more):
    return Spec(("true",), needs={"cpu": cores * 1000}, time_limit_ms=minutes and minutes * MINUTE_MS, **more)


def soft(cores=1, **more):
    return firm(cores, preemptible=True, losses=0, **more)


def started(cluster):
    settle(cluster)
    return sorted(chain(*cluster.round().values()))


def stopped(cluster, after_ms=preemption.PREEMPT_AFTER_MS):
    cluster.now_ms += after_ms
    return cluster.preempt()


def end(cluster, *names, **ending):
    for name in names:
        place = cluster.cache.locations[task_of(name)]
        cluster.end(place.node, name, place.attempt, **ending)


def end_all(cluster, node, exit_code, reason=""):
    """End the tasks of a node through its heartbeat."""
    locations = cluster.cache.locations
    ends = tuple(
        Ended(task=name_of(task), attempt=locations[task].attempt, exit_code=exit_code, reason=reason)
        for task in sorted(cluster.cache.nodes[node].tasks)
    )
    cluster.do(*cluster.agents().receive([Heartbeat(agent=f"id-{node}", ends=ends)], "n1", 0))


def nodes_after(cluster, minutes):
    """Return the nodes that get a task once this time has passed."""
    assert not started(cluster)
    cluster.now_ms += round(minutes * MINUTE_MS)
    return sorted(cluster.round())


def start(team, spec, user="ann", **options):
    """Submit and start, a minute before the next."""
    name = team.submit(user, spec, **options)
    assert started(team.cluster)
    team.cluster.now_ms += MINUTE_MS
    return name
