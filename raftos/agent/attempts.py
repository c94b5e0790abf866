"""The attempts an agent was given: which of them may run, what is said of them, and what is done with them.

| state   | means                                        | the cluster is told        | until             |
|---------|----------------------------------------------|----------------------------|-------------------|
| waiting | assigned; there is no room, or no grant yet  | `held`; with room `starts` | both, or stop     |
| running | ordered from the keeper                      | `held`                     | its end, or stop  |
| ended   |                                              | `ends`                     | `noted`           |
| dropped | to be killed, and of no interest to anybody  |                            | its end           |

Of short tasks more are granted than there is room for, so that one begins as soon as another ends, without
asking. One that waits for room for a second all the same, as something long came before it, is given back.

`raftos/rpc/agents.py` has the rules both sides keep. There is no I/O, no clock and no waiting here: the
agent hands in the time, the simulation a virtual one. Seconds are those of CLOCK_BOOTTIME.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Literal, Protocol

import msgspec

from raftos.agent.accounts import Account
from raftos.rpc.agents import Assigned, Attempt, Ended, Sync, Told, Wanted
from raftos.state.domains.tasks import CORE
from raftos.state.domains.tasks.instance import InstanceOptions, SessionOptions

GRACE_S = 10.0
"""From SIGTERM to SIGKILL, for a task that was cancelled."""
LEAST_LEASE_S = 0.3
"""With less of a lease nothing is started: it would be ended before it did anything."""
PATIENCE_S = 1.0
"""What was granted and has no room for so long is given back: another machine may have some."""
MOST_RESULTS = 256 * 1024
"""Characters of results in one sync, or one result; a request may be no longer than 4 MiB."""
PORT_TRIES = 100
LEASE_SHARE = 0.8
"""Of the time after which the cluster gives an attempt up."""


class Allocation(msgspec.Struct, frozen=True, omit_defaults=True):
    """The share of the machine that an attempt has while it runs. The keeper tells it the next daemon."""

    needs: dict[str, int]
    ports: dict[str, int] = {}
    gpus: tuple[int, ...] = ()
    lease_s: float = 0.0
    """A task may go on for so long without the cluster, if that is longer than usual."""
    service: InstanceOptions | None = None
    account: Account | None = None
    folder: str | None = None
    """Its working directory. Commands that join the attempt, such as health checks, use both."""
    session: SessionOptions | None = None
    password: str = ""
    """Of a session's app."""
    is_container: bool = False


class Executor(Protocol):
    """The means by which an agent acts on its machine."""

    def start(self, run: str, assigned: Assigned, taken: Allocation, until_s: float) -> None: ...

    def cover(self, leases: dict[str, float]) -> None: ...

    def stop(self, run: str, grace_s: float) -> None: ...

    def forget(self, run: str) -> None: ...


class Held(msgspec.Struct):
    """One attempt. `assigned` is None for one that was found running."""

    attempt: Attempt
    state: Literal["waiting", "running", "ended", "dropped"]
    taken: Allocation
    assigned: Assigned | None = None
    wanted: bool = False
    """There is room, and the cluster is asked."""
    granted: bool = False
    since_s: float = 0.0
    """When it was granted."""
    until_s: float = 0.0
    end: Ended | None = None


def run_of(task: str, attempt: int) -> str:
    """The name of an attempt in files and groups: `812.17-1`."""
    return f"{task}-{attempt}"


def attempt_of(run: str) -> Attempt:
    task, _, attempt = run.rpartition("-")
    return Attempt(task, int(attempt))


class Attempts:
    """`pick_ports(names)` gives a free number for each; `gpus` are the numbers of the cards there are."""

    def __init__(
        self,
        executor: Executor,
        capacity: Mapping[str, int],
        gpus: Sequence[int] = (),
        pick_ports: Callable[[Iterable[str]], dict[str, int]] = lambda _names: {},
    ) -> None:
        self._executor = executor
        self._capacity = capacity
        self._gpus = gpus
        self._pick_ports = pick_ports
        self._held: dict[str, Held] = {}

    @property
    def has_more(self) -> bool:
        """Whether something begins here as soon as something else ends."""
        return any(held.state == "waiting" and held.granted for held in self._held.values())

    @property
    def running(self) -> int:
        return sum(held.state == "running" for held in self._held.values())

    @property
    def ports(self) -> set[int]:
        return {port for held in self._held.values() for port in held.taken.ports.values()}

    def is_running(self, run: str) -> bool:
        return run in self._held and self._held[run].state in {"running", "dropped"}

    def holds(self, run: str) -> bool:
        """Whether it was given to this machine and has not ended."""
        return run in self._held and self._held[run].state != "ended"

    # What the cluster is told.

    def news(self) -> tuple[tuple[Attempt, ...], tuple[Wanted, ...], tuple[Ended, ...]]:
        """`held`, `starts` and `ends` of a sync."""
        self._want()
        held = [each for each in self._held.values() if each.state in {"waiting", "running"}]
        starts = [
            Wanted(each.attempt.task, each.attempt.attempt, each.taken.ports)
            for each in held
            if each.wanted and not each.granted
        ]
        ends: list[Ended] = []
        left = MOST_RESULTS
        for each in self._held.values():
            if each.end is None:
                continue
            left -= len(each.end.result)
            if left >= 0 or not ends:
                ends.append(each.end)
            else:  # Until its turn comes it is held.
                held.append(each)
        return tuple(each.attempt for each in held), tuple(starts), tuple(ends)

    def _want(self) -> None:
        """Ask for all that there is room for, in the order it was assigned."""
        room = dict(self._capacity)
        for each in self._held.values():
            if each.state in {"running", "dropped"} or each.wanted or each.granted:
                _take(room, each.taken.needs)
        for each in self._held.values():
            if each.state == "waiting" and not each.wanted and _fits(room, each.taken.needs):
                assert each.assigned is not None
                _take(room, each.taken.needs)
                each.wanted = True
                each.taken = msgspec.structs.replace(each.taken, ports=self._ports_for(each.assigned))
        # Short tasks arrive granted and would always take the room, so ask for those that they overtake.
        later: list[dict[str, int]] = []
        for each in reversed(self._held.values()):
            if each.state != "waiting" or each.assigned is None:
                continue
            if each.taken.needs in later:
                each.wanted |= not each.granted and not each.assigned.spec.ports
            elif each.granted:
                later.append(each.taken.needs)

    def _ports_for(self, assigned: Assigned) -> dict[str, int]:
        """Ports that no other attempt has: one that is starting may not have bound its own yet."""
        names = assigned.spec.ports
        if not names:
            return {}
        used = self.ports
        ports = self._pick_ports(names)
        for _ in range(PORT_TRIES):
            if not (clashing := [name for name, port in ports.items() if port in used]):
                break
            ports |= self._pick_ports(clashing)
        return ports | (assigned.service.fixed_ports if assigned.service else {})

    # What it says.

    def told(self, sync: Sync, sent_s: float, told: Told, now_s: float) -> None:
        """Do what the answer to a sync says that was sent at `sent_s`."""
        stopped = {run_of(each.task, each.attempt) for each in told.stop}
        for stop in told.stop:
            self._stop(Attempt(stop.task, stop.attempt), cancelled=stop.cancelled)
        for assigned in told.assigned:
            self._take_on(assigned, now_s)
        for granted in told.granted:
            held = self._held.get(run_of(granted.task, granted.attempt))
            if held is not None and not held.granted:
                held.granted, held.since_s = True, now_s
        for noted in told.noted:
            run = run_of(noted.task, noted.attempt)
            if (held := self._held.get(run)) is not None and held.state == "ended":
                self._forget(run)
        if told.lease_ms:
            covered = {run_of(each.task, each.attempt) for each in sync.held}
            covered |= {run_of(each.task, each.attempt) for each in told.assigned}
            self._cover(covered - stopped, sent_s, told.lease_ms / 1000)
        self.begin(now_s)
        self._give_back(now_s)

    def _take_on(self, assigned: Assigned, now_s: float) -> None:
        run, spec = run_of(assigned.task, assigned.attempt), assigned.spec
        if run not in self._held:
            taken = Allocation(
                {"cpu": CORE, **spec.needs},
                lease_s=LEASE_SHARE * (spec.lost_after_ms or 0) / 1000,
                service=assigned.service,
                session=assigned.session,
                is_container=spec.image is not None,
            )
            attempt = Attempt(assigned.task, assigned.attempt)
            self._held[run] = Held(
                attempt, "waiting", taken, assigned, granted=assigned.granted, since_s=now_s
            )

    def _stop(self, attempt: Attempt, *, cancelled: bool) -> None:
        run = run_of(attempt.task, attempt.attempt)
        held = self._held.get(run)
        if held is None or held.state == "waiting":
            self._held.pop(run, None)
            if cancelled:  # Somebody waits for its end.
                end = Ended(attempt.task, attempt.attempt, reason="cancelled before it started")
                self._held[run] = Held(attempt, "ended", Allocation({}), end=end)
        elif held.state == "running":
            self._executor.stop(run, GRACE_S if cancelled else 0.0)
            if not cancelled:
                held.state = "dropped"
        elif held.state == "ended" and not cancelled:
            self._forget(run)

    def _cover(self, runs: set[str], sent_s: float, lease_s: float) -> None:
        leases = {}
        for run in runs & self._held.keys():
            held = self._held[run]
            held.until_s = max(held.until_s, sent_s + max(lease_s, held.taken.lease_s))
            if held.state == "running":
                leases[run] = held.until_s
        if leases:
            self._executor.cover(leases)

    def begin(self, now_s: float) -> None:
        """Start all that may run and has room, in the order it was assigned."""
        ready = [
            (run, held) for run, held in self._held.items()
            if held.state == "waiting" and held.granted and held.until_s >= now_s + LEAST_LEASE_S
        ]  # fmt: skip
        if not ready:
            return
        room = dict(self._capacity)
        for held in self._held.values():
            if held.state in {"running", "dropped"}:
                _take(room, held.taken.needs)
        too_much = None
        for run, held in ready:
            if held.taken.needs == too_much or not _fits(room, held.taken.needs):
                too_much = held.taken.needs
            else:
                assert held.assigned is not None
                _take(room, held.taken.needs)
                gpus = self._free_gpus(held.taken.needs.get("gpu", 0))
                held.taken = msgspec.structs.replace(held.taken, gpus=gpus)
                held.state = "running"
                self._executor.start(run, held.assigned, held.taken, held.until_s)

    def _give_back(self, now_s: float) -> None:
        """Report what has waited for room for too long as not started; it never begins here."""
        for held in self._held.values():
            if held.state == "waiting" and held.granted and now_s >= held.since_s + PATIENCE_S:
                held.state = "ended"
                held.end = Ended(held.attempt.task, held.attempt.attempt, started=False)

    def _free_gpus(self, count: int) -> tuple[int, ...]:
        if not count:
            return ()
        used = {gpu for held in self._held.values() for gpu in held.taken.gpus if held.state != "ended"}
        return tuple([gpu for gpu in self._gpus if gpu not in used][:count])

    def _forget(self, run: str) -> None:
        del self._held[run]
        self._executor.forget(run)

    # What happens on the machine.

    def found(self, run: str, taken: Allocation) -> None:
        """A command runs; if nobody here ordered it, an earlier daemon did."""
        if run not in self._held:
            self._held[run] = Held(attempt_of(run), "running", taken, granted=True)

    def ended(self, run: str, end: Ended) -> None:
        """A command does not run any more, nor anything it started."""
        held = self._held.setdefault(run, Held(attempt_of(run), "ended", Allocation({})))
        if held.state == "dropped":
            self._forget(run)
        else:
            held.state, held.end = "ended", end


def _fits(room: Mapping[str, int], needs: Mapping[str, int]) -> bool:
    return all(room.get(name, 0) >= amount for name, amount in needs.items())


def _take(room: dict[str, int], needs: Mapping[str, int]) -> None:
    for name, amount in needs.items():
        room[name] = room.get(name, 0) - amount
