"""Simulated nodes that run tasks, clients that submit them, and the invariants of tasks.

No task may ever have two live processes. A process runs until it exits, the agent is told to stop it, or the
supervisor kills it at lease expiry, which does not depend on the agent. At the end, every accepted task must
have ended, with a result that one of its attempts produced.

| fault      | the agent                       | its processes                  |
|------------|---------------------------------|--------------------------------|
| `cut off`  | cannot reach any member         | run until their leases expire  |
| `killed`   | restarts, and adopts them       | run until their leases expire  |
| `crashed`  | restarts, and reports them      | are dead                       |
| `paused`   | is frozen                       | are frozen too                 |

Each node's clock runs up to 10 % slow or fast.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from functools import partial
from random import Random

import msgspec

from raftos.agent.attempts import LEASE_SHARE
from raftos.levels import LEVEL
from raftos.rpc.agents import About, Assigned, Attempt, Ended, InstanceReport, Sync, Told, Wanted
from raftos.state.domains import tasks
from raftos.state.domains.tasks import Cancel, Retry, Spec, Submit
from raftos.state.domains.tasks.queries import open_tasks
from tests.simulation.caller import Caller
from tests.simulation.history import Asked, Violation
from tests.simulation.ledger import Ledger
from tests.simulation.node import Node
from tests.simulation.planning import Planning, forward_s
from tests.simulation.world import World

SINGLETON = "single"
HEARTBEAT_S = 0.2
ANSWER_S = 0.6
LONGEST_S = 4.0
LAST_SUBMIT_S = 16.0
"""Seconds into the run after which no task is submitted, because it might not end in time."""

Key = tuple[str, int]
"""A task id and an attempt number."""


class Process(msgspec.Struct):
    """A simulated attempt on a node."""

    assigned: Assigned
    until_s: float
    """When the attempt's lease expires, by its node's clock."""
    was_started: bool = False
    is_live: bool = False
    ended: Ended | None = None


class Machine:
    """A simulated node, with a model of its agent and supervisor."""

    def __init__(self, fleet: Fleet, name: str, random: Random) -> None:
        self.name = name
        self._fleet = fleet
        self._world = fleet.world
        self._random = random
        self._speed = random.uniform(0.9, 1.1)
        self._processes: dict[Key, Process] = {}
        self._introduce = True
        self._sent = self._applied = 0
        """Heartbeat numbers. A response is ignored after a later one was applied, or the agent restarted."""
        self._relay_member = ""
        """The member that receives this agent's heartbeats, for as long as it responds."""
        self._answered_s = 0.0
        self.is_up = True
        self.is_cut = self.is_paused = False

    def clock_s(self) -> float:
        return self._world.now * self._speed

    # Heartbeats

    def go(self) -> None:
        self._world.after(HEARTBEAT_S * self._random.uniform(0.5, 1.5), self.go)
        self._enforce_leases()
        if self.is_up and not self.is_paused:
            self._send_heartbeat()

    def _send_heartbeat(self) -> None:
        capacity = {"cpu": 4 * tasks.CORE}
        level = LEVEL if self._fleet.services else msgspec.UNSET
        serving = [
            each.assigned for each in self._processes.values() if each.is_live and each.assigned.service
        ]
        sync = Sync(
            instances=tuple(InstanceReport(each.task, healthy=True) for each in serving),
            agent=f"id-{self.name}",
            about=About(self.name, capacity=capacity, labels=self._fleet.labels, level=level)
            if self._introduce
            else None,
            held=tuple(Attempt(*key) for key, process in self._processes.items() if process.ended is None),
            starts=tuple(
                Wanted(*key, {"web": 80})
                for key, process in self._processes.items()
                if not (process.was_started or process.ended)
            ),
            ends=tuple(process.ended for process in self._processes.values() if process.ended),
        )
        self._sent += 1
        sent_s, number = self.clock_s(), self._sent

        def answered(response: Told) -> None:
            if self.is_paused:
                self._world.after(0.1, lambda: answered(response))
            elif self.is_up and number > self._applied and not self.is_cut:
                self._applied = number
                self._apply_response(sync, sent_s, response)

        if self._world.now - self._answered_s > ANSWER_S:
            others = [name for name in self._world.names if name != self._relay_member]
            self._relay_member = self._random.choice(others or self._world.names)
            self._answered_s = self._world.now
        if not self.is_cut:
            self._fleet.send(self._relay_member, sync, answered)

    def _apply_response(self, sync: Sync, sent_s: float, response: Told) -> None:
        self._enforce_leases()
        self._answered_s = self._world.now
        self._introduce = response.introduce
        until_s = sent_s + response.lease_ms / 1000
        for noted in response.noted:
            self._processes.pop((noted.task, noted.attempt), None)
        stopped = {(stop.task, stop.attempt) for stop in response.stop}
        granted = {(each.task, each.attempt) for each in response.granted}
        for held in sync.held:
            key = held.task, held.attempt
            process = self._processes.get(key)
            if process is not None and response.lease_ms and key not in stopped:
                process.until_s = max(
                    process.until_s,
                    until_s,
                    sent_s + LEASE_SHARE * (process.assigned.spec.lost_after_ms or 0) / 1000,
                )
                if key in granted and not (process.was_started or process.ended):
                    self._start(process)
        for stop in response.stop:
            key = stop.task, stop.attempt
            if stop.cancelled:
                if (process := self._processes.get(key)) is None:
                    self._processes[key] = process = Process(_unknown(*key), 0.0)
                self._end(process, 143)
            elif (process := self._processes.pop(key, None)) is not None:
                process.is_live = False
        for assigned in response.assigned:
            if until_s > self.clock_s():
                self._accept(assigned, until_s)

    def _accept(self, assigned: Assigned, until_s: float) -> None:
        key = assigned.task, assigned.attempt
        if key in self._processes:
            return
        self._processes[key] = process = Process(assigned, until_s)
        if assigned.granted and assigned.attempt == 1 and assigned.token % 8 == 0:
            process.ended = Ended(*key, started=False)  # Returned, as if queued behind a long task.
        elif assigned.granted:
            self._start(process)

    # Processes

    def _start(self, process: Process) -> None:
        process.is_live = process.was_started = True
        self._world.note("run", self.name, process.assigned.task, process.assigned.attempt)
        self._fleet.begins(self, process)
        if process.assigned.service:
            return
        code = 0 if self._world.healed_at or self._random.random() < 0.8 else 1
        if self._fleet.lasts_s is not None:
            self._world.after(self._fleet.lasts_s, lambda: self._ends(process, 0))
            return
        mean_s = 0.05 if self._world.healed_at else self._random.choice((0.05, 0.5, 4.0))
        self._world.after(
            min(self._random.expovariate(1 / mean_s), LONGEST_S), lambda: self._ends(process, code)
        )

    def _ends(self, process: Process, code: int) -> None:
        if self.is_paused:
            self._world.after(0.1, lambda: self._ends(process, code))
        elif process.is_live:
            self._end(process, code)

    def _end(self, process: Process, code: int | None) -> None:
        process.is_live = False
        if process.ended is None:
            task, attempt = process.assigned.task, process.assigned.attempt
            self._world.note("ended", self.name, task, attempt, code)
            result = f'"{self.name}/{attempt}"' if code == 0 else ""
            process.ended = Ended(task, attempt, code, result=result)
            if code == 0:
                self._fleet.succeeded.add((task, f"{self.name}/{attempt}"))

    def _enforce_leases(self) -> None:
        """Kill the processes whose leases have expired, as the supervisor does."""
        for process in self._processes.values():
            if process.is_live and self.clock_s() >= process.until_s and self._world.care.lease:
                self._end(process, None)

    def runs(self, task: str) -> list[int]:
        """The attempt numbers of a task that are running on this node."""
        if self.is_paused:
            return []
        self._enforce_leases()
        return [
            process.assigned.attempt
            for process in self._processes.values()
            if process.is_live and process.assigned.task == task
        ]

    def instances(self):
        """The service of each instance that is running on this node."""
        return [
            each.assigned.service
            for each in self._processes.values()
            if each.assigned.service and each.assigned.attempt in self.runs(each.assigned.task)
        ]

    # Faults

    def inject_fault(self) -> str:
        """Inject one random fault, schedule its recovery, and return its name."""
        fault = self._random.choice(("cut off", "cut off", "killed", "crashed", "paused"))
        after_s = self._random.choice((0.2, 1.0, 2.5, 4.0))
        if fault == "cut off":
            self.is_cut = True
        elif fault == "paused":
            self.is_paused = True
        else:
            self.is_up = False
            self._applied = self._sent
            for process in self._processes.values() if fault == "crashed" else ():
                self._end(process, None)
        self._world.after(after_s, self.recover)
        return fault

    def recover(self) -> None:
        if self.is_paused:
            self.is_paused = False
            self._enforce_leases()
        self.is_cut, self.is_up = False, True


def _unknown(task: str, attempt: int) -> Assigned:
    return Assigned(task=task, attempt=attempt, token=0, spec=Spec(()))


class Fleet(Caller):
    """All simulated task nodes, and the check that no task runs twice among them."""

    def __init__(self, world: World, count: int, *, services: bool = False) -> None:
        super().__init__(world, "yard", pace_s=1.2)
        self.services = services
        self.labels: dict[str, str] = {}
        self.random = Random(f"machines {count} {world.random.random()}")
        self.planning = Planning(world)
        self.machines = [Machine(self, f"m{number}", self.random) for number in range(1, count + 1)]
        self.succeeded: set[tuple[str, str]] = set()
        """The (task, result) pair of every successful attempt."""
        self.faults: Counter[str] = Counter()
        self.began = 0
        self.lasts_s: float | None = None
        """A fixed duration for every command; None for random durations."""

    def go(self) -> None:
        """Inject a fault into a random node, and schedule the next one."""
        if not self.stopped:
            self.faults[self.random.choice(self.machines).inject_fault()] += 1
            self.world.after(self.random.expovariate(1 / self.pace_s), self.go)

    def start(self) -> None:
        self.planning.go()
        for machine in self.machines:
            machine.go()
        self.go()

    def heal(self) -> None:
        self.stopped = True
        for machine in self.machines:
            machine.recover()

    def begins(self, machine: Machine, process: Process) -> None:
        """Record an attempt's start. Raises Violation if the task or singleton already runs elsewhere."""
        self.began += 1
        task = process.assigned.task
        living = [(each.name, attempt) for each in self.machines for attempt in each.runs(task)]
        if len(living) > 1:
            raise Violation(f"task {task} has {len(living)} live attempts: {living}, {machine.name} the last")
        if sum(each.name == SINGLETON for other in self.machines for each in other.instances()) > 1:
            raise Violation(f"the singleton runs twice, the second time on {machine.name}")

    def send(self, member: str, sync: Sync, answered: Callable[[Told], None]) -> None:
        """Send a heartbeat through a member to the leader that it knows, and the response back."""
        world = self.world
        relay = world.nodes[member]
        relay.later(forward_s(world), lambda: self._pass_on(relay, sync, answered))

    def _pass_on(self, relay: Node, sync: Sync, answered: Callable[[Told], None]) -> None:
        leader = relay.replica.core.leader
        if leader is None:
            return
        world = self.world

        def back(response: list[Told]) -> None:
            if leader == relay.name or self._is_linked(leader, relay.name):
                relay.later(
                    forward_s(world), lambda: world.after(forward_s(world), partial(answered, response[0]))
                )

        if leader == relay.name or self._is_linked(relay.name, leader):
            node = world.nodes[leader]
            node.later(forward_s(world), lambda: self.planning.hear(leader, [sync], relay.name, back))

    def _is_linked(self, sender: str, receiver: str) -> bool:
        link = self.world.wires.links.get(frozenset((sender, receiver)))
        return link is not None and receiver not in link.stalled


class Submitter(Caller):
    """A client that submits, cancels and retries tasks."""

    def __init__(self, world: World, name: str) -> None:
        super().__init__(world, name, pace_s=0.4)
        self.taken: list[str] = []
        """The ids of the acknowledged submissions."""

    def go(self) -> None:
        if self.stopped or self.world.now - self.world.began > LAST_SUBMIT_S:
            return
        random = self.world.random
        if self.taken and random.random() < 0.2:
            kind = random.choice((Cancel, Cancel, Retry))
            self.command(kind(random.choice(self.taken)), lambda _: self._next())
            return
        ports = random.choice(((), ("web",)))
        spec = Spec(("work",), ports=ports, retries=random.choice((0, 1, 2)), losses=random.choice((0, 3, 9)))
        self.command(self.submission(spec), self._submitted)

    def submission(self, spec: Spec) -> Submit:
        return Submit(spec, count=self.world.random.choice((None, 1, 3)))

    def _submitted(self, asked: Asked) -> None:
        value = getattr(asked.result, "value", None)
        if value is not None:
            self.taken.append(value["id"])
        self._next()


def all_ended(node: Node) -> bool:
    """Whether a member's state has no unfinished task, other than service instances."""
    opened = node.reader.at_once(open_tasks)[1]
    return all(node.reader.query(tasks.Show(tasks.name_of(each.id))).service for each in opened)


def check_tasks(fleet: Fleet, submitters: list[Submitter], ledger: Ledger, node: Node) -> None:
    """Raise Violation if a task was lost, ended twice, or has a result that no attempt produced."""
    for submitter in submitters:
        for name in submitter.taken:
            states = node.reader.query(tasks.List(id=name, limit=1000)).items
            if not states:
                raise Violation(f"submission {name} is lost")
            for task in states:
                _check_result(fleet, node, task)
    over: set[str] = set()
    for event in ledger.events:
        if event.type == "tasks.ended":
            if again := over & set(event.fields["tasks"]):
                raise Violation(f"tasks {sorted(again)} ended twice")
            over |= set(event.fields["tasks"])
        elif event.type == "tasks.returned":
            over -= set(event.fields["tasks"])


def _check_result(fleet: Fleet, node: Node, task: tasks.Task) -> None:
    detail = node.reader.query(tasks.Show(task.id))
    if detail.state == "succeeded" and (task.id, detail.result) not in fleet.succeeded:
        raise Violation(f"task {task.id} succeeded with {detail.result}, which no attempt has said")
