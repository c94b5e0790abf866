"""The nodes in the scheduler cache, and what occupies them."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple

import msgspec

from raftos.levels import MIN_LEVEL, MIN_VERSION
from raftos.rpc.cluster import Alarm
from raftos.scheduler.fit import MAX_TASKS_PER_NODE, Room, count_fitting
from raftos.scheduler.forecast import Forecaster
from raftos.state.domains.agents import SHUTTING_DOWN, Agent
from raftos.state.domains.tasks import Demand
from raftos.state.domains.tasks.causes import Cause

SHORT_BACKFILL_MS = 11 * 60_000
"""How long backfill may run if a reservation can start at any moment: ten minutes, and one to stop."""


class Ranked(NamedTuple):
    """An entry in the heap of nodes, least used first. It is stale if its version is not the node's."""

    used: float
    load: int
    name: str
    version: int


class TaskLocation(msgspec.Struct, gc=False):
    """The node, attempt number and state of an assigned task."""

    node: str
    attempt: int
    state: int
    """`ASSIGNED` until it may start, then `RUNNING`, or `STOPPING` once it is cancelled."""
    node_fault: bool = False
    """Whether the node reported that it cannot start tasks."""
    end_ms: float = math.inf
    """When its time limit will have ended it."""
    is_killed: bool = False
    """Whether it was cancelled by force."""
    cause: Cause = Cause.UNOBSERVED
    """Why the attempt has failed, once its node has reported that."""


class Reservation(NamedTuple):
    """A node is kept for `slots` tasks of a submission, which starts by `start_ms`."""

    submission: int
    start_ms: float
    slots: int
    may_start_early: bool
    """Whether tasks without a time limit are in the way, which may end at any moment."""

    def backfill_ms(self, now_ms: int) -> float:
        """How long another task may use the reserved resources."""
        return SHORT_BACKFILL_MS if self.may_start_early else self.start_ms - now_ms


class Claim(NamedTuple):
    """The room that preempted tasks leave to one task or group, as the node of each task."""

    submission: int
    nodes: tuple[str, ...]


class PreemptionState:
    """The tasks that can be preempted, those that are, and whom their room is kept for."""

    def __init__(self) -> None:
        self.candidates: dict[int, int] = {}
        """The preemptible tasks that are on nodes, each with the time of its assignment."""
        self.borrowers: set[int] = set()
        """Those that were placed on capacity that is reserved for a task that is not preemptible."""
        self.victims: dict[int, str] = {}
        """Those that are being stopped, each with the reason."""
        self.displacers: set[int] = set()
        """The submissions for which tasks were preempted, and that may lack their claims."""
        self.claims: list[Claim] = []

    def add_borrowers(self, tasks: set[int]) -> None:
        self.borrowers |= tasks

    def add_claims(self, claims: list[Claim]) -> None:
        self.claims += claims

    def retain_claims(self, is_needed: Callable[[Claim], bool]) -> None:
        """Drop the claims for which `is_needed` returns False."""
        self.claims = list(filter(is_needed, self.claims))

    def take_displacers(self) -> set[int]:
        """Return and clear `displacers`."""
        displacers = self.displacers
        self.displacers = set()
        return displacers


class Slot(NamedTuple):
    """The room for a node's `number`-th task of a group."""

    free_ms: float
    """When time limits will have freed it; infinite if a task without one is in the way."""
    shortfall: float
    """What it lacks once the short tasks have ended, as a multiple of the demand."""
    node: str
    number: int


FirstSlots = dict[str, tuple[Room | None, Slot | None]]
"""Each node's first slot for one submission, with the room for which it was computed."""


class Hold(NamedTuple):
    """Resources that are kept for the successor of a service instance."""

    service: str
    demand: Demand
    principal: str


class Node(msgspec.Struct):
    """A node as the scheduler sees it: its capacity, free resources and assigned tasks."""

    name: str
    agent: Agent | None = None
    """The record of the agent that has, or last had, this name."""
    is_known: bool = False
    """Whether that record still exists."""
    alive: bool = False
    draining: bool = False
    capacity: dict[str, int] = {}
    free: dict[str, int] = {}
    labels: dict[str, str] = {}
    level: int = 0
    tasks: set[int] = set()
    ends: dict[tuple[float, int], int] = {}
    """How many of its tasks have a time limit, by their latest end and their submission."""
    long_lived: dict[str, int] = {}
    """What its sessions and service instances hold, which are not expected to end."""
    room: Room = Room()
    emptied: Room = Room()
    """Its room once everything but its sessions and service instances has ended."""
    load: int = 0
    """The higher of its CPU and memory load, in tenths. It breaks ties between equally used nodes."""
    forecaster: Forecaster = msgspec.field(default_factory=Forecaster)
    failed_starts: int = 0
    backoff_until_ms: int = 0
    """When its backoff after failed starts ends. It gets no tasks until then."""
    start_error: str = ""
    """The agent's reason for the last failed start."""
    version: int = 0
    """The version number of the node's current entry in the heap of nodes; older entries are stale."""

    @property
    def is_shutting_down(self) -> bool:
        return self.labels.get(SHUTTING_DOWN) == "yes"

    def used(self, free: dict[str, int]) -> float:
        """The fraction in use of the node's scarcest resource, given these free amounts."""
        shares = [1 - free[name] / total for name, total in self.capacity.items() if total]
        return max(shares, default=0.0)

    def room_with(self, free: dict[str, int], slots: int = MAX_TASKS_PER_NODE) -> Room:
        return Room(free, self.labels, self.level, slots)

    def update_emptied(self) -> None:
        free = {name: total - self.long_lived.get(name, 0) for name, total in self.capacity.items()}
        self.emptied = self.room_with(free)


def has_labels(node: Node, demand: Demand) -> bool:
    return demand.where.items() <= node.labels.items() and node.name not in demand.exclude_nodes


def can_take(node: Node, demand: Demand) -> bool:
    """Whether the node could run a task with this demand if it were idle."""
    return (
        node.level >= demand.level and has_labels(node, demand) and count_fitting(node.capacity, demand) > 0
    )


def outdated_warnings(nodes: Iterable[Node]) -> Iterator[Alarm]:
    """Yield a warning for each node that gets no new tasks because it is below the floor."""
    for node in nodes:
        if node.level < MIN_LEVEL:
            text = (
                f"its daemon or its supervisor is older than {MIN_VERSION}, so it gets no new tasks; upgrade "
                "the daemon, and drain the node to restart its supervisor; see 'Upgrade' in the manual"
            )
            yield Alarm("OUTDATED_NODE", text, node.name)
