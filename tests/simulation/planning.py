"""The planning of tasks on each member while it leads: what the shipped scheduler does, on virtual time.

Board, placement and the leader's talk with agents are the shipped ones (`raftos/control`). Here is only their
order (`raftos/scheduler/loop.py`): claim the term, build the board, then plan round after round; and for what
agents say: note it, have it agreed on, confirm that this member still leads, answer.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

from raftos.levels import LEVEL
from raftos.rpc.agents import Sync, Told
from raftos.scheduler import placement, stealing
from raftos.scheduler.cache import SchedulerCache
from raftos.scheduler.heartbeats import HeartbeatTracker
from raftos.scheduler.services.planner import ServicePlanner
from raftos.scheduler.services.view import read_services
from raftos.state import events
from raftos.state.command import Command, encode_request
from raftos.state.domains import agents, members, tasks
from raftos.state.domains.agents.domain import everyone, found
from raftos.state.domains.services import SERVICES
from raftos.state.domains.tasks.queries import open_submissions, open_tasks, work_of
from tests.simulation.caller import ATTEMPT_S, Caller, call, confirm
from tests.simulation.node import Node
from tests.simulation.world import World

LOOK_S = 0.02
ROUND_S = 0.1
PROPOSED_S = 6.0
"""So long a proposal may be under way, and be handed from one leader to the next."""
DOWN_AFTER_MS = 1_500

Reply = Callable[[list[Told]], None]


class Planning(Caller):
    """The schedulers of all members."""

    def __init__(self, world: World) -> None:
        super().__init__(world, "planning", pace_s=LOOK_S)
        self._leading: dict[str, Leading] = {}

    def go(self) -> None:
        for node in self.world.nodes.values():
            node.on(node.incarnation, partial(self._look, node))
        self.world.after(LOOK_S, self.go)

    def _look(self, node: Node) -> None:
        core, known = node.replica.core, self._leading.get(node.name)
        if known is not None and not known.is_current():
            del self._leading[node.name]
        if core.is_leader and node.name not in self._leading:
            self._leading[node.name] = leading = Leading(self, node)
            leading.begin()

    def hear(self, member: str, syncs: Sequence[Sync], via: str, reply: Reply) -> None:
        """What agents say arrives at a member that may lead."""
        leading = self._leading.get(member)
        if leading is not None and leading.agents is not None and leading.is_current():
            leading.answer(leading.agents, syncs, via, reply)

    def propose(self, node: Node, commands: Sequence[Command], answered: Callable[[object], None]) -> None:
        """Propose commands at a member; nothing is said if it loses its life."""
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
    """One member in one term as the leader."""

    def __init__(self, planning: Planning, node: Node) -> None:
        self.agents: HeartbeatTracker | None = None
        self._planning = planning
        self._world = planning.world
        self._node = node
        self._life = node.incarnation
        self._term = node.replica.core.term
        self._began_s = self._world.now
        self._board = SchedulerCache()

    def is_current(self) -> bool:
        core = self._node.replica.core
        return self._node.incarnation == self._life and core.is_leader and core.term == self._term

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
        node, board = self._node, self._board
        _, opened = node.reader.at_once(lambda db: (open_submissions(db), open_tasks(db), everyone(db)))
        board.load(*opened, self._time_ms())
        node.machine.on_events(self._follow)
        self.agents = HeartbeatTracker(
            board,
            self._term,
            leading_s=self._began_s,
            down_after_ms=DOWN_AFTER_MS,
            work_of=lambda numbers: node.reader.at_once(lambda db: work_of(db, numbers))[1],
        )
        self._round(self.agents)

    def _time_ms(self) -> int:
        return self._node.replica.cluster_time_ms(self._world.now)

    def _follow(self, told: Sequence[events.EventBatch]) -> None:
        if not self.is_current():
            return  # As the scheduler's: later the state may be replaced, and the board would miss events.
        for each in told:
            for name in self._board.follow(each):
                _, agent = self._node.reader.at_once(lambda db, name=name: found(db, name))  # type: ignore[misc]
                self._board.forget(name) if agent is None else self._board.know(agent)

    def _round(self, known: HeartbeatTracker) -> None:
        """Plan, and wait for the answer before the next round."""
        if not self.is_current():
            return
        self._board.release_due(self._time_ms())
        commands = known.tick(self._world.now)
        if assignments := placement.plan(self._board, self._time_ms()):
            commands.append(tasks.Assign(self._term, tuple(assignments)))
        elif stolen := stealing.plan(self._board, self._time_ms()):
            commands.append(tasks.Recall(self._term, tuple(stolen)))
        if self._node.machine.tallies[SERVICES]:
            _, services = self._node.reader.at_once(read_services)
            commands += ServicePlanner(known, self._term).plan(services, self._time_ms())
        again = partial(self._node.later, ROUND_S, lambda: self._round(known))
        if commands:
            self._planning.propose(self._node, commands, lambda _: again())
        else:
            again()

    def answer(self, known: HeartbeatTracker, syncs: Sequence[Sync], via: str, reply: Reply) -> None:
        """Note, agree, confirm, answer; an agent that is not answered asks again."""
        commands = known.receive(syncs, via, self._world.now)
        open_steps = 1 + bool(commands)

        def done(value: object) -> None:
            nonlocal open_steps
            if isinstance(value, Exception):
                return
            open_steps -= 1
            if not open_steps and self.is_current():
                reply([known.answer(sync) for sync in syncs])

        confirm(self._world, self._node.name, done)
        if commands:
            self._planning.propose(self._node, commands, done)


def forward_s(world: World) -> float:
    """How long a message between two members, or a member and an agent, is on its way."""
    return world.random.choice((0.001, 0.001, 0.005, 0.05)) * (1 + world.random.random())


__all__ = ["ATTEMPT_S", "Planning", "forward_s"]
