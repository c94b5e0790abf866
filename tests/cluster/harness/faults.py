"""Named faults, and sequences of them injected under one workload.

A fault is a context manager that injects it on entry and undoes it on exit. `serves` says whether the cluster
keeps its quorum meanwhile. A sequence waits for acknowledged writes during such a fault, for failed writes
during the others, and for acknowledged writes after each. A fault table is a dictionary by name.

Each kind of fault has its own **arena**. Process faults are here; link, network, disk and clock faults have
their own modules.
"""

from __future__ import annotations

import random
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from dataclasses import InitVar, dataclass, field
from typing import Generic, TypeVar

from raftos.dev.cluster import Member
from tests.cluster.harness.daemons import Cluster
from tests.cluster.harness.workload import Workload
from tests.waiting import wait_until

WRITES = 40
FAILURES = 4
MEANWHILE = 12
"""Writes to wait for between the steps of one fault. It exceeds the number of clients, each of which may have
had a write in flight at the previous step.
"""


@dataclass
class Arena:
    """A running cluster, its workload, and the random generator that picks the targets and times of
    faults.
    """

    cluster: Cluster
    seed: InitVar[int]
    longer: float = field(default=1, kw_only=True)
    load: Workload = field(init=False)
    choice: random.Random = field(init=False)

    def __post_init__(self, seed: int) -> None:
        self.load, self.choice = Workload(self.cluster, seed), random.Random(seed)

    @contextmanager
    def unharmed(self, name: str) -> Iterator[None]:
        """A hook around each fault, in which subclasses check invariants other than linearizability."""
        yield

    def moment(self, most_s: float = 0.3) -> None:
        """Sleep for a random time, so that faults hit at arbitrary moments."""
        time.sleep(self.choice.uniform(0, most_s))

    def any_member(self) -> Member:
        return self.choice.choice(list(self.cluster.members))

    def followers(self, number: int) -> list[Member]:
        """Pick `number` random followers among those that are running, so that none gets a second fault."""
        running = [each for each in self.cluster.followers() if self.cluster.dev.state(each) == "running"]
        return self.choice.sample(running, number)

    def follower(self) -> Member:
        [follower] = self.followers(1)
        return follower

    def another_leads(self, than: Member) -> None:
        """Wait until a member other than `than` leads, even if `than` still believes that it does."""
        others = [member for member in self.cluster.members if member is not than]
        wait_until(f"another member than {than.name} leads", lambda: any(map(self.cluster.leads, others)))


A = TypeVar("A", bound=Arena)
Arena_contra = TypeVar(
    "Arena_contra", bound=Arena, contravariant=True
)  # So that a fault for the base arena fits any subclass.


@dataclass(frozen=True)
class Fault(Generic[Arena_contra]):
    strike: Callable[[Arena_contra], AbstractContextManager[None]]
    serves: bool = True
    """Whether a quorum survives the fault, so that writes must be acknowledged while it lasts."""
    writes: int = WRITES
    """The number of acknowledged writes to wait for during the fault."""
    least_s: float = 0
    """The fault's minimum duration, which is multiplied by `Arena.longer`."""


def inject(arena: A, name: str, fault: Fault[A]) -> None:
    """Inject one fault, wait for its effect on the workload, undo it, and wait for writes to resume."""
    arena.moment()
    with arena.load.during(name), fault.strike(arena):
        time.sleep(fault.least_s * arena.longer)
        if fault.serves:
            arena.load.progress(fault.writes)
        else:
            arena.load.trouble(FAILURES)
    arena.load.progress(WRITES)


def shuffled(faults: Mapping[str, Fault[A]], choice: random.Random) -> list[str]:
    """Return each fault's name once, in random order: the short sequence."""
    return choice.sample(sorted(faults), len(faults))


def drawn(faults: Mapping[str, Fault[A]], choice: random.Random, more: int) -> list[str]:
    """Return each fault's name once plus `more` random ones, shuffled: the long sequence."""
    names = [*sorted(faults), *choice.choices(sorted(faults), k=more)]
    return choice.sample(names, len(names))


def inject_all(arena: A, faults: Mapping[str, Fault[A]], more: int | None) -> None:
    """Inject every fault once, plus `more` random ones, under the workload; then check its history."""
    names = shuffled(faults, arena.choice) if more is None else drawn(faults, arena.choice, more)
    with arena.load:
        arena.load.progress(WRITES)
        for name in names:
            with arena.unharmed(name):
                inject(arena, name, faults[name])
    arena.load.check()


def together(outer: Fault[A], inner: Fault[A]) -> Fault[A]:
    """Combine two faults into one. `inner` is injected last and undone first."""

    @contextmanager
    def strike(arena: A) -> Iterator[None]:
        with outer.strike(arena), inner.strike(arena):
            yield

    return Fault(
        strike,
        serves=outer.serves and inner.serves,
        writes=min(outer.writes, inner.writes),
        least_s=max(outer.least_s, inner.least_s),
    )


# Processes.


@contextmanager
def killed(cluster: Cluster, *victims: Member) -> Iterator[None]:
    cluster.kill(*victims)
    yield
    cluster.start(*victims)


@contextmanager
def paused(cluster: Cluster, *victims: Member) -> Iterator[None]:
    for victim in victims:
        cluster.pause(victim)
    yield
    for victim in victims:
        cluster.resume(victim)


def leader_killed(arena: Arena) -> AbstractContextManager[None]:
    return killed(arena.cluster, arena.cluster.leader())


def follower_killed(arena: Arena) -> AbstractContextManager[None]:
    return killed(arena.cluster, arena.follower())


def leader_paused(arena: Arena) -> AbstractContextManager[None]:
    return paused(arena.cluster, arena.cluster.leader())


def follower_paused(arena: Arena) -> AbstractContextManager[None]:
    return paused(arena.cluster, arena.follower())


@contextmanager
def leader_paused_then_successor_killed(arena: Arena) -> Iterator[None]:
    """Pause the leader until another is elected, resume it, and then kill the new leader."""
    first = arena.cluster.leader()
    with paused(arena.cluster, first):
        arena.another_leads(first)
        arena.load.progress(WRITES)
    second = arena.cluster.leader()
    arena.cluster.kill(second)
    yield
    arena.cluster.start(second)


@contextmanager
def leader_killed_and_follower_paused(arena: Arena) -> Iterator[None]:
    """Pause a follower and kill the leader. Three members lose their quorum; five keep it."""
    victim = arena.cluster.leader()
    sleeper = arena.choice.choice([each for each in arena.cluster.members if each is not victim])
    with paused(arena.cluster, sleeper):
        arena.cluster.kill(victim)
        yield
    arena.cluster.start(victim)


@contextmanager
def all_killed(arena: Arena) -> Iterator[None]:
    members = list(arena.cluster.members)
    arena.cluster.kill(*members)
    yield
    for member in arena.choice.sample(members, len(members)):
        arena.cluster.spawn(member)
        arena.moment(0.2)
    arena.cluster.wait_ready()


@contextmanager
def rolling_restart(arena: Arena) -> Iterator[None]:
    """Stop and restart each member gracefully in turn, with writes while it is down."""
    for member in arena.choice.sample(list(arena.cluster.members), len(arena.cluster.members)):
        arena.cluster.stop(member)
        arena.load.progress(MEANWHILE)
        arena.cluster.start(member)
    yield


@contextmanager
def quick_deaths(arena: Arena) -> Iterator[None]:
    """Kill and restart four random members in a row, without waiting for them to catch up."""
    for _ in range(4):
        victim = arena.any_member()
        arena.cluster.kill(victim)
        arena.moment(0.5)
        arena.cluster.spawn(victim)
        arena.moment(0.5)
        arena.load.progress(MEANWHILE)
    arena.cluster.wait_ready()
    yield


PROCESS_FAULTS: dict[str, Fault[Arena]] = {
    "leader killed": Fault(leader_killed),
    "follower killed": Fault(follower_killed),
    "leader paused": Fault(leader_paused),
    "follower paused": Fault(follower_paused),
    "leader paused, its successor killed": Fault(leader_paused_then_successor_killed),
    "leader killed while a follower sleeps": Fault(leader_killed_and_follower_paused, serves=False),
    "all killed at once": Fault(all_killed, serves=False),
    "rolling restart": Fault(rolling_restart),
    "four quick deaths": Fault(quick_deaths),
}
FIVE_MEMBER_FAULTS: dict[str, Fault[Arena]] = {
    **PROCESS_FAULTS,
    "leader killed while a follower sleeps": Fault(leader_killed_and_follower_paused),
}
"""The process faults for five members, which tolerate two failures."""
