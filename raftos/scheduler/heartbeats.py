"""Processes agent heartbeats: liveness, leases and lost attempts.

**Nothing runs twice.** An agent runs an attempt only while that is covered by a lease, which an answer gives
from the moment the agent *sent* its sync. Here is the other side of it (docs/decisions/tasks.md has the whole
argument):

1. This leader has claimed its term (`agents.lead`) before it hears anybody. What earlier leaders planned is
   refused.
2. A sync is noted first (`hear`); then a read barrier confirms that this member still leads; only then it is
   answered (`answer`). So the next leader begins later than any agent sent a sync that this one answered.
3. An attempt is given up only when its agent was silent for the whole of `down_after_ms` (or the task's own
   `lost_after_ms`), and this leader has led for as long. The lease is a fifth shorter.
4. What is given up stays so: whatever the agent says of it until that is agreed, it is told to stop.

This file does no I/O and reads no clock: `now_s` is any clock that only goes forward, and the same in all
calls.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple, TypeVar

import msgspec

from raftos.errors import UNDECODABLE
from raftos.levels import GROUPS_SINCE, LEVEL, PRINCIPALS_SINCE
from raftos.rpc.agents import About, Assigned, Attempt, Ended, InstanceReport, Load, Stop, Sync, Told
from raftos.scheduler.cache import Node, SchedulerCache, TaskLocation
from raftos.state.command import Command
from raftos.state.domains import agents, tasks
from raftos.state.domains.tasks import (
    ASSIGNED,
    NUMBER_BITS,
    RESULT_DROPPED,
    RUNNING,
    STOPPING,
    Ending,
    Starting,
    name_of,
    rank_of,
    task_of,
    without_hints,
)
from raftos.state.domains.tasks.queries import Work

LEASE_SHARE = 0.8
"""Of the silence after which an attempt is given up: clocks may differ by as much as the rest."""
DEAF_S = 0.5
"""A leader looks ten times a second. If it was away for longer than this, the rest does not count."""
LONG_MS = 10_000
"""Tasks that a machine gave back stand behind one that takes long: nobody is given more of them ahead."""
MAX_RESULT_BYTES = 64 * 1024
MAX_PART_BYTES = 1024 * 1024
"""Results in one command: an entry of the log takes twice that. And the work in one answer to an agent, which
may travel between members with many others."""
MAX_DEPTH = 100
MAX_REASON_CHARACTERS = 1_000

Item = TypeVar("Item")


class Key(NamedTuple):
    """Identifies an attempt."""

    task: int
    attempt: int


"""A task and its attempt."""


class LastHeartbeat(msgspec.Struct):
    """An agent as it spoke last."""

    at_s: float
    """By the clock of `HeartbeatTracker._listen`."""
    via: str
    """The member it came by."""
    held: set[Key]
    sync: Sync
    waits: bool = False
    """For news. One that does not will speak in a moment, and is told then."""


class HeartbeatTracker:
    """One leader's view of the agents; it has led since `leading_s`. `work_of` reads what tasks are about."""

    def __init__(
        self,
        cache: SchedulerCache,
        term: int,
        *,
        leading_s: float,
        down_after_ms: int,
        work_of: Callable[[Iterable[int]], dict[int, Work]],
    ) -> None:
        self.cache = cache
        self._term = term
        self._last_s = leading_s
        self._listened_s = 0.0
        """How long this leader has led, without the time in which it stood still itself."""
        self._down_after_ms = down_after_ms
        self._work_of = work_of
        self._heard: dict[str, LastHeartbeat] = {}
        self.on_health_change: Callable[[], None] = lambda: None
        self._given_up: set[Key] = set()
        self._withheld: dict[Key, float] = {}
        """Since when each attempt has had no lease because its agent's level is too low to receive it."""
        self._refused: dict[str, str] = {}
        """Why agents may not take part, by id, until they are answered."""

    # What they say

    def receive(self, syncs: Sequence[Sync], via: str, now_s: float) -> list[Command]:
        """Note what agents say, and what has to be agreed on before they are answered."""
        commands: list[Command] = []
        endings: list[Ending] = []
        starts: list[Starting] = []
        listened_s = self._listen(now_s)
        for sync in syncs:
            if sync.about is not None:
                commands += self._register(sync.agent, sync.about)
            # By its id: whoever had its name before is somebody else.
            held = {Key(task_of(each.task), each.attempt) for each in sync.held}
            last = self._heard.get(sync.agent)
            if last is not None and _health(sync) != _health(last.sync):
                self.on_health_change()
            self._heard[sync.agent] = LastHeartbeat(listened_s, via, held, sync)
            for key in self._withheld.keys() & held:
                del self._withheld[key]
            name = self.cache.names.get(sync.agent)
            if name is None:
                continue
            cpu = self.cache.nodes[name].forecaster.observe(sync.load.cpu, now_s)
            self.cache.report(name, max(cpu, sync.load.memory))
            endings += [self._excuse_node_fault(_ending(name, ended)) for ended in sync.ends]
            for ended in sync.ends:
                self.cache.took(task_of(ended.task), ended.usage.wall_ms if ended.started else LONG_MS)
                if not ended.started and ended.reason:
                    self.cache.nodes[name].obstacle = ended.reason
            starts += [
                Starting(name, task_of(wanted.task), wanted.attempt, wanted.ports)
                for wanted in sync.starts
                if (task_of(wanted.task), wanted.attempt) not in self._given_up
            ]
        for part in _parts(endings, lambda item: len(item.result)):
            commands.append(tasks.Finish(tuple(part), groups=any(map(self._is_unstarted_of_group, part))))
        commands += [tasks.Start(self._term, tuple(part)) for part in _parts(starts)]
        return commands

    def _excuse_node_fault(self, item: Ending) -> Ending:
        """Requeue a task that its node could not start, without using up one of its `losses`.

        An ending without a reason is free. Members of a group still pay: the others run and wait for them.
        """
        if item.started or not item.reason or self._is_unstarted_of_group(item):
            return item
        if self._is_open(Key(item.task, item.attempt)):
            self.cache.places[item.task].node_fault = True
        return msgspec.structs.replace(item, reason="")

    def _is_unstarted_of_group(self, item: Ending) -> bool:
        queue = self.cache.queues.get(item.task >> NUMBER_BITS)
        return not item.started and bool(item.reason) and queue is not None and bool(queue.demand.together)

    def _register(self, agent_id: str, about: About) -> list[Command]:
        name = self.cache.names.get(agent_id)
        known = self.cache.nodes[name].agent if name else None
        if known is not None and known.state == "alive" and about == About(
            known.name, known.endpoint, known.version, known.capacity, known.labels, known.level,
            known.address,
        ):  # fmt: skip
            return []
        wanted = self.cache.nodes.get(about.name)
        is_same = wanted is not None and wanted.agent is not None and wanted.agent.id == agent_id
        if wanted is not None and wanted.tasks and not is_same:
            # Whoever had the name may still run them; the newcomer would be told to do the same once more.
            self._refused[agent_id] = (
                f"the previous node named {about.name!r} may still be running its tasks; this node is "
                "admitted once they are marked lost"
            )
            return []
        fields = msgspec.structs.asdict(about)
        return [agents.Register(term=self._term, id=agent_id, **fields)]

    def refuse(self, agent_id: str, reason: str) -> None:
        """An agent could not be registered."""
        self._refused[agent_id] = reason

    # What they are told, once that was agreed on and a barrier has confirmed that this member leads

    def via(self, agent_id: str) -> str | None:
        """The member that an agent spoke to last."""
        heard = self._heard.get(agent_id)
        return heard.via if heard else None

    def answer(self, sync: Sync) -> Told:
        """The answer to a sync that was heard."""
        if sync.agent in self._refused:
            return Told(refused=self._refused.pop(sync.agent))
        name = self.cache.names.get(sync.agent)
        if name is None:
            return Told(introduce=True)
        heard = self._heard.get(sync.agent)
        is_latest = heard is not None and heard.sync is sync
        held = (
            heard.held
            if heard and is_latest
            else {Key(task_of(each.task), each.attempt) for each in sync.held}
        )
        ended = {Key(task_of(each.task), each.attempt) for each in sync.ends}
        wanted = {Key(task_of(each.task), each.attempt) for each in sync.starts}
        told = self._news(self.cache.nodes[name], held | wanted, ended)
        told = msgspec.structs.replace(
            told,
            lease_ms=int(self._down_after_ms * LEASE_SHARE),
            granted=tuple(_attempt(key) for key in sorted(wanted) if self._may_run(name, key)),
            noted=tuple(Attempt(each.task, each.attempt) for each in sync.ends),
        )
        if heard and is_latest:
            heard.waits = sync.wait_ms > 0 and not told.brings_news()
        return told

    def loads(self) -> dict[str, dict[str, int | float]]:
        """How busy those are that are no members, by their ids, as members say it of themselves."""
        found = {}
        for node in self.cache.nodes.values():
            heard = self._heard.get(node.agent.id) if node.agent and not node.agent.endpoint else None
            if node.agent is not None and heard is not None and node.alive:
                load, running = heard.sync.load, sum(task not in self.cache.ahead for task in node.tasks)
                found[node.agent.id] = {
                    "tasks_running": running,
                    "cpu_percent": round(load.cpu * 100, 1),
                    "memory_percent": round(load.memory * 100, 1),
                }
        return found

    def reported_loads(self, *, with_members: bool) -> dict[str, Load]:
        """The load in the last heartbeat of each live node, by name."""
        return {
            node.name: self._heard[node.agent.id].sync.load
            for node in self.cache.nodes.values()
            if node.alive
            and node.agent
            and node.agent.id in self._heard
            and (with_members or not node.agent.endpoint)
        }

    def instance_reports(self) -> dict[int, InstanceReport]:
        """The latest report on each service instance, by task. A node reports only on its own."""
        reports: dict[int, InstanceReport] = {}
        for node in self.cache.nodes.values():
            if node.agent and (heard := self._heard.get(node.agent.id)) and heard.sync.instances:
                own = {name_of(task): task for task in node.tasks}
                reports |= {own[each.task]: each for each in heard.sync.instances if each.task in own}
        return reports

    def silent_ms(self, name: str) -> float:
        """For how long this leader has not heard from a node."""
        node = self.cache.nodes.get(name)
        heard = self._heard.get(node.agent.id) if node and node.agent else None
        return (self._listened_s - (heard.at_s if heard else 0.0)) * 1000

    def news(self) -> dict[str, list[tuple[str, Told]]]:
        """The news for agents since they spoke: by the member they came by, each agent's id with it."""
        found: dict[str, list[tuple[str, Told]]] = {}
        for name, started in self.cache.take_news():
            node = self.cache.nodes[name]
            heard = self._heard.get(node.agent.id) if node.agent else None
            if node.agent is None or heard is None or not heard.waits:
                continue
            granted = tuple(
                _attempt(key) for key in started if key in heard.held and self._may_run(name, key)
            )
            told = msgspec.structs.replace(self._news(node, heard.held, set()), granted=granted)
            if told != Told():
                found.setdefault(heard.via, []).append((node.agent.id, told))
                # It speaks again once it has this; if this is lost, it does so when its time is over.
                heard.waits = False
        return found

    def _may_run(self, name: str, key: Key) -> bool:
        place = self.cache.places.get(key.task)
        return (
            place is not None and (place.node, place.attempt, place.state) == (name, key.attempt, RUNNING)
            and key not in self._given_up
        )  # fmt: skip

    def _own(self, node: Node) -> set[Key]:
        """The attempts that are the node's."""
        return {Key(task, self.cache.places[task].attempt) for task in node.tasks} - self._given_up

    def _news(self, node: Node, held: set[Key], ended: set[Key]) -> Told:
        """Everything that an agent which holds these attempts, and saw those end, does not know yet."""
        places, own = self.cache.places, self._own(node)
        stop = [Stop(name_of(task), attempt) for task, attempt in sorted(held - own - ended)]
        new: list[Key] = []
        for key in sorted(
            [key for key in own - ended if key not in held or places[key.task].state == STOPPING]
        ):
            if places[key.task].state == STOPPING:
                stop.append(Stop(name_of(key.task), key.attempt, cancelled=True))
            elif key not in held and self._can_send(node, key.task):
                self._withheld.pop(key, None)
                new.append(key)
        return Told(assigned=tuple(self._assigned(new, node.level)), stop=tuple(stop))

    def _can_send(self, node: Node, task: int) -> bool:
        queue = self.cache.queues[task >> NUMBER_BITS]
        return node.level >= queue.demand.level and not queue.blocked

    def _assigned(self, new: list[Key], level: int) -> Iterable[Assigned]:
        found = self._work_of(task for task, _ in new) if new else {}
        left_bytes = MAX_PART_BYTES  # The next answer has the rest.
        for task, attempt in new:
            if (work := found.get(task)) is None or left_bytes <= 0:
                continue
            rank = rank_of(task, work.together) if work.together > 1 and level >= GROUPS_SINCE else None
            if rank and work.spec.ports and work.head is None:
                continue  # The head has not picked its ports yet.
            left_bytes -= _size_of(work)
            yield Assigned(
                task=name_of(task),
                attempt=attempt,
                token=work.token,
                granted=self.cache.places[task].state == RUNNING,
                spec=without_hints(work.spec, level),
                item=work.item,
                count=work.count,
                head=work.head.node if work.head else self._head(task, work.together),
                owner=work.owner,
                origin=work.origin if level >= PRINCIPALS_SINCE else None,
                rank=rank,
                service=work.service,
                session=work.session,
                environment=work.environment if level >= PRINCIPALS_SINCE else {},
            )

    def _head(self, task: int, together: int) -> str | None:
        """The node of the first of those that were placed together."""
        if together == 1:
            return None
        place = self.cache.places.get(task - rank_of(task, together))
        return place.node if place else None

    # Who is silent

    def tick(self, now_s: float) -> list[Command]:
        """Record who came and went, and give up what ran, or was to run, where nobody speaks any more."""
        commands: list[Command] = []
        self._given_up = {key for key in self._given_up if self._is_open(key)}
        listened_s = self._listen(now_s)
        for name, node in self.cache.nodes.items():
            heard = self._heard.get(node.agent.id) if node.agent else None
            silent_ms = self.silent_ms(name)
            if silent_ms < self._down_after_ms:
                if heard and node.is_known and not node.alive:
                    commands.append(agents.Mark(self._term, name, "alive"))
                continue
            if node.alive:
                commands.append(agents.Mark(self._term, name, "down"))
            self._give_up(node, silent_ms)
        self._give_up_withheld(listened_s)
        return commands + self._lose()

    def _give_up_withheld(self, listened_s: float) -> None:
        """Give up attempts that can no longer be sent to their agent, once any lease on them has expired."""
        self._withheld = {
            key: self._withheld.get(key, listened_s)
            for node in self.cache.nodes.values()
            if (node.level < LEVEL or self.cache.has_blocked)
            and node.agent
            and (heard := self._heard.get(node.agent.id))
            for key in self._own(node) - heard.held
            if not self._can_send(node, key.task)
        }
        for key, since_s in self._withheld.items():
            if (listened_s - since_s) * 1000 >= self._patience_ms(key.task, self.cache.places[key.task]):
                self._given_up.add(key)

    def _listen(self, now_s: float) -> float:
        """The time for which this leader has listened; what it missed while it stood still was no silence."""
        self._listened_s += min(now_s - self._last_s, DEAF_S)
        self._last_s = now_s
        return self._listened_s

    def _is_open(self, key: Key) -> bool:
        place = self.cache.places.get(key.task)
        return place is not None and place.attempt == key.attempt

    def _give_up(self, node: Node, silent_ms: float) -> None:
        for task in node.tasks:
            place = self.cache.places[task]
            if silent_ms >= self._patience_ms(task, place):
                self._given_up.add(Key(task, place.attempt))

    def _lose(self) -> list[Command]:
        """Have agreed on what is given up, until it is: its agent may be back, and was told to stop it."""
        lost: defaultdict[str, list[Key]] = defaultdict(list)
        for key in sorted(self._given_up):
            lost[self.cache.places[key.task].node].append(key)
        return [
            tasks.Lose(self._term, name, tuple(part)) for name, keys in lost.items() for part in _parts(keys)
        ]

    def _patience_ms(self, task: int, place: TaskLocation) -> int:
        """How long its agent may be silent; only what was started may have a longer lease of its own."""
        own_ms = self.cache.queues[task >> NUMBER_BITS].demand.lost_after_ms
        if own_ms is None or place.state == ASSIGNED:
            return self._down_after_ms
        return max(own_ms, self._down_after_ms)


def _health(sync: Sync) -> list[tuple[str, bool]]:
    return [(each.task, each.healthy) for each in sync.instances]


def _attempt(key: Key) -> Attempt:
    return Attempt(name_of(key.task), key.attempt)


def _ending(node: str, ended: Ended) -> Ending:
    """An end as it is agreed on; a result that is none is left out, and the reason says so."""
    reason, result = ended.reason[:MAX_REASON_CHARACTERS], ended.result.encode()
    if len(result) > MAX_RESULT_BYTES:
        result, reason = b"", f"{RESULT_DROPPED}: it is larger than {MAX_RESULT_BYTES} bytes"
    elif result:
        try:
            is_flat = _is_flat(msgspec.json.decode(result), MAX_DEPTH)
        except UNDECODABLE:
            is_flat = False
        if not is_flat:
            result, reason = b"", f"{RESULT_DROPPED}: it is not JSON, or nested more than {MAX_DEPTH} times"
    return Ending(
        node, task_of(ended.task), ended.attempt, ended.exit_code, reason, result, ended.usage, ended.started
    )


def _is_flat(value: Any, depth: int) -> bool:
    """Whether a value is nested at most so many times: more upsets whoever reads it later."""
    if not isinstance(value, dict | list):
        return True
    inner = value.values() if isinstance(value, dict) else value
    return depth > 0 and all(_is_flat(each, depth - 1) for each in inner)


def _size_of(work: Work) -> int:
    spec = work.spec
    return sum(
        map(len, (*spec.argv, *spec.env, *spec.env.values(), *work.environment.values(), work.item or ""))
    )


def _parts(items: Iterable[Item], size_of: Callable[[Item], int] = lambda _: 0) -> Iterable[list[Item]]:
    """The items in parts that fit into one command each."""
    part: list[Item] = []
    size_bytes = 0
    for item in items:
        size_bytes += size_of(item)
        if part and (len(part) == tasks.MAX_BULK or size_bytes > MAX_PART_BYTES):
            yield part
            part, size_bytes = [], size_of(item)
        part.append(item)
    if part:
        yield part
