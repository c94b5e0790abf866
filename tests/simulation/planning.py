"""The task scheduler of each simulated leader, on virtual time.

The cache, placement and heartbeat tracker are the production ones (`raftos/scheduler`). This module replaces
only their loop (`raftos/scheduler/loop.py`): claim the term, load the cache, then plan in rounds. A heartbeat
is recorded, its commands committed and leadership confirmed before the response.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

from raftos.levels import LEVEL
from raftos.rpc.agents import Sync, Told
from raftos.scheduler import placement, shares, stealing
from raftos.scheduler.cache import SchedulerCache
from raftos.scheduler.heartbeats import HeartbeatTracker
from raftos.scheduler.services.planner import ServicePlanner
from raftos.scheduler.services.view import read_services
from raftos.state import events
from raftos.state.command import Command, encode_request
from raftos.state.domains import access, agents, members, tasks
from raftos.state.domains.agents.domain import everyone, found
from raftos.state.domains.services import SERVICES
from raftos.state.domains.tasks.queries import open_submissions, open_tasks, work_of
from tests.simulation.caller import ATTEMPT_S, Caller, call, confirm
from tests.simulation.node import Node
from tests.simulation.world import World

POLL_S = 0.02
ROUND_S = 0.1
PROPOSED_S = 6.0
"""The timeout of a proposal, during which it may be forwarded from one leader to the next."""
DOWN_AFTER_MS = 1_500

Reply = Callable[[list[Told]], None]


class Planning(Caller):
    """The schedulers of all members."""

    def __init__(self, world: World) -> None:
        super().__init__(world, "planning", pace_s=POLL_S)
        self._leading: dict[str, Leading] = {}
        self.check_plan = lambda _db, _assignments, _now_ms: None

    def go(self) -> None:
        for node in self.world.nodes.values():
            node.on(node.incarnation, partial(self._follow_role, node))
        self.world.after(POLL_S, self.go)

    def _follow_role(self, node: Node) -> None:
        core, known = node.replica.core, self._leading.get(node.name)
        if known is not None and not known.is_current():
            del self._leading[node.name]
        if core.is_leader and node.name not in self._leading:
            self._leading[node.name] = leading = Leading(self, node)
            leading.begin()

    def hear(self, member: str, syncs: Sequence[Sync], via: str, reply: Reply) -> None:
        """Deliver heartbeats to a member, which drops them unless it is a ready leader."""
        leading = self._leading.get(member)
        if leading is not None and leading.agents is not None and leading.is_current():
            leading.answer(leading.agents, syncs, via, reply)

    def propose(self, node: Node, commands: Sequence[Command], answered: Callable[[object], None]) -> None:
        """Propose commands at a member. `answered` is not called if the member crashes."""
        requests = [encode_request(self.request_id(), command) for command in commands]
        for command in commands:
            self.world.note("plan", node.name, type(command).__name__)
        now = self.world.now
        call(
            self.world,
            node.name,
            lambda token: node.replica.propose(now, token, requests, now + PROPOSED_S),
            answered,
        )


class Leading:
    """The scheduler of one member during one term as leader."""

    def __init__(self, planning: Planning, node: Node) -> None:
        self.agents: HeartbeatTracker | None = None
        self._planning = planning
        self._world = planning.world
        self._node = node
        self._incarnation = node.incarnation
        self._term = node.replica.core.term
        self._began_s = self._world.now
        self._cache = SchedulerCache(lambda number: self._read(partial(shares.owner_of, submission=number)))

    def is_current(self) -> bool:
        core = self._node.replica.core
        return self._node.incarnation == self._incarnation and core.is_leader and core.term == self._term

    def begin(self) -> None:
        name = self._node.name
        first: list[Command] = [members.Register(name, name, "", "", "simulated", LEVEL)]
        if self._world.care.claim:
            first.append(agents.Lead(self._term))
        self._planning.propose(self._node, first, self._claimed)

    def _claimed(self, value: object) -> None:
        if isinstance(value, list) and self.agents is None and self.is_current():
            self._build()

    def _build(self) -> None:
        node, cache = self._node, self._cache
        _, opened = node.reader.at_once(lambda db: (open_submissions(db), open_tasks(db), everyone(db)))
        cache.load(*opened, self._time_ms())
        node.machine.on_events(self._follow)
        self.agents = HeartbeatTracker(
            cache,
            self._term,
            leading_s=self._began_s,
            down_after_ms=DOWN_AFTER_MS,
            work_of=lambda numbers: node.reader.at_once(lambda db: work_of(db, numbers))[1],
        )
        self._round(self.agents)

    def _read(self, function):
        return self._node.reader.at_once(function)[1]

    def _time_ms(self) -> int:
        return self._node.replica.cluster_time_ms(self._world.now)

    def _follow(self, batches: Sequence[events.EventBatch]) -> None:
        if not self.is_current():
            return  # As in production: the state may be replaced later, so the cache would miss events.
        for each in batches:
            for name in self._cache.follow(each):
                _, agent = self._node.reader.at_once(lambda db, name=name: found(db, name))  # type: ignore[misc]
                self._cache.forget(name) if agent is None else self._cache.update_agent(agent)

    def _round(self, tracker: HeartbeatTracker) -> None:
        """Run a planning round, and schedule the next once its commands have a result."""
        if not self.is_current():
            return
        self._cache.release_due(self._time_ms())
        commands = tracker.tick(self._world.now)
        changes = self._node.machine.tallies[access.CHANGES]
        if self._cache.shares.is_outdated(changes):
            self._read(partial(self._cache.shares.read_policies, changes=changes))
        if recalled := stealing.out_of_turn(self._cache):
            commands.append(tasks.Recall(self._term, tuple(recalled)))
        if assignments := placement.plan(self._cache, self._time_ms()):
            self._read(lambda db: self._planning.check_plan(db, assignments, self._time_ms()))
            commands.append(tasks.Assign(self._term, tuple(assignments)))
        elif stolen := stealing.plan(self._cache, self._time_ms()):
            commands.append(tasks.Recall(self._term, tuple(stolen)))
        if self._node.machine.tallies[SERVICES]:
            _, services = self._node.reader.at_once(read_services)
            commands += ServicePlanner(tracker, self._term).plan(services, self._time_ms())
        again = partial(self._node.later, ROUND_S, lambda: self._round(tracker))
        if commands:
            self._planning.propose(self._node, commands, lambda _: again())
        else:
            again()

    def answer(self, tracker: HeartbeatTracker, syncs: Sequence[Sync], via: str, reply: Reply) -> None:
        """Record heartbeats, commit their commands, confirm leadership, and respond unless that fails."""
        commands = tracker.receive(syncs, via, self._world.now)
        open_steps = 1 + bool(commands)

        def done(value: object) -> None:
            nonlocal open_steps
            if isinstance(value, Exception):
                return
            open_steps -= 1
            if not open_steps and self.is_current():
                reply([tracker.answer(sync) for sync in syncs])

        confirm(self._world, self._node.name, done)
        if commands:
            self._planning.propose(self._node, commands, done)


def forward_s(world: World) -> float:
    """A random one-way delay between two members, or between a member and an agent."""
    return world.random.choice((0.001, 0.001, 0.005, 0.05)) * (1 + world.random.random())


__all__ = ["ATTEMPT_S", "Planning", "forward_s"]
