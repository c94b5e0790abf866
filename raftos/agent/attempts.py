"""The state machine of an agent's attempts: when each may run, and what heartbeats report about it.

| state   | meaning                                  | heartbeat field             | until              |
|---------|------------------------------------------|-----------------------------|--------------------|
| waiting | assigned; needs free capacity or a grant | `held`; `starts` if it fits | started or stopped |
| running | handed to the supervisor                 | `held`                      | ended or stopped   |
| ended   | its outcome is not acknowledged yet      | `ends`                      | `noted`            |
| dropped | being killed; its outcome is discarded   |                             | ended              |

An attempt runs only under a lease. A response renews the leases of the attempts that its heartbeat listed,
counted from when the heartbeat was sent. The supervisor kills or freezes a command when its lease expires.
The leader declares the attempt lost only later (`scheduler/heartbeats.py`), so two attempts never overlap.

The leader grants more short tasks than fit, so that one starts as soon as another ends, without a round trip.
A granted task that still waits after a second, behind a long one, is returned to the cluster.

`raftos/rpc/agents.py` defines the protocol. This module does no I/O and reads no clock: the caller passes the
time, in seconds of CLOCK_BOOTTIME or of the simulation's clock.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Literal, Protocol

import msgspec

from raftos.agent.accounts import Account
from raftos.common.limits import LEASE_GRACE_S, LEASE_SHARE, MIN_LEASE_S
from raftos.rpc.agents import Assigned, Attempt, Ended, Heartbeat, HeartbeatResponse, Stop, Wanted
from raftos.state.domains.tasks import CORE
from raftos.state.domains.tasks.instance import STAGING, ImageDigests, InstanceOptions, SessionOptions

GRACE_S = 10.0
"""The default time from the stop signal to SIGKILL for a cancelled task."""
MAX_QUEUED_S = 1.0
"""An attempt that may start but waits this long for capacity is handed back, to run on another node."""
MAX_RESULT_CHARACTERS = 256 * 1024
"""Total characters of results per heartbeat, as requests are limited to 4 MiB. One result is always sent."""
PORT_TRIES = 100


class Allocation(msgspec.Struct, frozen=True, omit_defaults=True):
    """The resources of a running attempt. The supervisor stores them, so a restarted daemon recovers them."""

    needs: dict[str, int]
    ports: dict[str, int] = {}
    gpus: tuple[int, ...] = ()
    lease_s: float = 0.0
    """The lease duration from the task's `lost_after_ms`; used if longer than the cluster-wide lease."""
    service: InstanceOptions | None = None
    account: Account | None = None
    folder: str | None = None
    """The working directory, shared with helper commands such as health checks, which run as `account`."""
    session: SessionOptions | None = None
    password: str = ""
    """The password of the app that an interactive session runs."""
    is_container: bool = False
    grace_s: float = GRACE_S
    image: ImageDigests | None = None
    start_marker: str = ""
    """The file that the job launcher creates when it starts an instance's program."""
    pauses: bool = False
    keeps_logs: bool = False
    logs_marker: str = ""
    """The file that the job launcher creates if the job has `--keep-logs`."""
    tokens_digest: str = ""
    """Identifies the credentials with which it started."""

    @property
    def volumes(self) -> set[str]:
        """The names of the volumes' directories that it needs for itself."""
        if self.service is None or (self.service.transfer and self.service.transfer.is_live):
            return set()
        suffixes = ("", STAGING) if self.service.transfer else ("",)
        # All copies of a volume have one path, through which a lost instance would write to the next copy.
        mounts = () if self.service.transfer else self.service.volumes
        paths = {f"path:{each.first_path.rpartition('/')[2] or each.directory}" for each in mounts}
        return paths | {each.directory + suffix for each in self.service.volumes for suffix in suffixes}

    def grace_for(self, *, cancelled: bool) -> float:
        """Return the time from the stop signal to SIGKILL, in seconds.

        An attempt that the node no longer owns gets none, unless a volume keeps its successor waiting.
        """
        return self.grace_s if cancelled or self.volumes else 0.0


class Executor(Protocol):
    """Starts and stops attempts on the node, and extends their leases."""

    def start(self, run: str, assigned: Assigned, allocation: Allocation, until_s: float) -> None: ...

    def extend_leases(self, leases: dict[str, float]) -> None: ...

    def stop(self, run: str, grace_s: float) -> None: ...

    def interrupt(self, run: str, reason: str) -> None: ...

    def forget(self, run: str) -> None: ...


class Held(msgspec.Struct):
    """An attempt that this agent holds. `assigned` is None if it was adopted from a previous daemon."""

    attempt: Attempt
    state: Literal["waiting", "running", "ended", "dropped"]
    taken: Allocation
    assigned: Assigned | None = None
    wanted: bool = False
    """Whether the agent is requesting the leader's permission to start the attempt."""
    granted: bool = False
    since_s: float = 0.0
    """When the leader granted permission to start."""
    until_s: float = 0.0
    pause_s: float = 0.0
    """From when the supervisor may have frozen it."""
    end: Ended | None = None


def run_of(task: str, attempt: int) -> str:
    """Return the name of an attempt in paths and cgroups, such as `812.17-1`."""
    return f"{task}-{attempt}"


def attempt_of(run: str) -> Attempt:
    """Parse the name of an attempt, such as `812.17-1`. The inverse of `run_of`."""
    task, _, attempt = run.rpartition("-")
    return Attempt(task, int(attempt))


class Attempts:
    """An agent's attempts. `gpus` lists the node's GPU indexes; `pick_ports` finds a free port per name."""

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
        self.is_closed = False
        """Whether attempts are handed back instead of started."""
        self.withheld: set[str] = set()
        """The attempts whose end is not reported yet, because their output is being stored."""

    @property
    def has_queued(self) -> bool:
        """Whether an attempt has the leader's permission to start, and is waiting for free capacity."""
        return any(held.state == "waiting" and held.granted for held in self._held.values())

    @property
    def running(self) -> int:
        return sum(held.state == "running" for held in self._held.values())

    @property
    def ports(self) -> set[int]:
        return {port for held in self._held.values() for port in held.taken.ports.values()}

    @property
    def volumes_in_use(self) -> set[str]:
        running = (held for held in self._held.values() if held.state in {"running", "dropped"})
        return {directory for held in running for directory in held.taken.volumes}

    @property
    def graces(self) -> dict[str, float]:
        """The stop timeout of each running attempt."""
        return {run: held.taken.grace_s for run, held in self._held.items() if held.state == "running"}

    def grace_of(self, run: str) -> float:
        """Return an attempt's stop timeout in seconds, or the default for an unknown attempt."""
        return self._held[run].taken.grace_s if run in self._held else GRACE_S

    def is_running(self, run: str) -> bool:
        held = self._held.get(run)  # One lookup, because the cleanup's threads call this too.
        return held is not None and held.state in {"running", "dropped"}

    def holds(self, run: str) -> bool:
        """Return whether the attempt is assigned to this node and has not ended."""
        return run in self._held and self._held[run].state != "ended"

    def may_be_paused(self, run: str, now_s: float) -> bool:
        """Return whether the supervisor may have frozen the attempt because its lease was not renewed."""
        return (held := self._held.get(run)) is not None and held.taken.pauses and now_s >= held.pause_s

    # Building heartbeats.

    def report(self) -> tuple[tuple[Attempt, ...], tuple[Wanted, ...], tuple[Ended, ...]]:
        """The next heartbeat's lists: attempts on this node, requests to start, and unacknowledged ends."""
        self._request_starts()
        held = [each for each in self._held.values() if each.state in {"waiting", "running"}]
        starts = [
            Wanted(each.attempt.task, each.attempt.attempt, each.taken.ports)
            for each in held
            if each.wanted and not each.granted
        ]
        ends: list[Ended] = []
        left = MAX_RESULT_CHARACTERS
        for run, each in self._held.items():
            if each.end is None:
                continue
            left -= len(each.end.result)
            if (left >= 0 or not ends) and run not in self.withheld:
                ends.append(each.end)
            else:  # The end must wait for a later heartbeat, so list the attempt as still on this node.
                held.append(each)
        return tuple(each.attempt for each in held), tuple(starts), tuple(ends)

    def _request_starts(self) -> None:
        """Flag the waiting attempts that fit, oldest first, so that the next heartbeat asks to start them."""
        free = dict(self._capacity)
        for each in self._held.values():
            if each.state in {"running", "dropped"} or each.wanted or each.granted:
                _take(free, each.taken.needs)
        for each in self._held.values():
            if each.state == "waiting" and not each.wanted and _fits(free, each.taken.needs):
                assert each.assigned is not None
                _take(free, each.taken.needs)
                each.wanted = True
                each.taken = msgspec.structs.replace(each.taken, ports=self._ports_for(each.assigned))
        # Short tasks arrive with the leader's permission to start, and could starve older attempts that
        # lack it. So also request permission for each attempt queued ahead of a short task that needs the
        # same resources.
        later: list[dict[str, int]] = []
        for each in reversed(self._held.values()):
            if each.state != "waiting" or each.assigned is None:
                continue
            if each.taken.needs in later:
                each.wanted |= not each.granted and not each.assigned.spec.ports
            elif each.granted:
                later.append(each.taken.needs)

    def _ports_for(self, assigned: Assigned) -> dict[str, int]:
        """Pick ports that no other attempt has reserved, even if it has not bound them yet."""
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

    # Applying heartbeat responses.

    def apply_response(
        self, sync: Heartbeat, sent_s: float, response: HeartbeatResponse, now_s: float
    ) -> None:
        """Apply the response to the heartbeat sent at `sent_s`. Leases count from that time."""
        # A cancelled attempt keeps its lease, which would otherwise end before its grace period.
        revoked = {run_of(each.task, each.attempt) for each in response.stop if not each.cancelled}
        for assigned in response.assigned:
            self._accept(assigned, now_s)
        for granted in response.granted:
            held = self._held.get(run_of(granted.task, granted.attempt))
            if held is not None and not held.granted:
                held.granted = True
                held.since_s = now_s
        if response.lease_ms:
            covered = {run_of(each.task, each.attempt) for each in sync.held}
            covered |= {run_of(each.task, each.attempt) for each in response.assigned}
            self._renew_leases(covered - revoked, sent_s, response.lease_ms / 1000)
        if response.extension_ms:
            self._renew_leases(self._still_leased(sync.held, now_s), sent_s, response.extension_ms / 1000)
        for stop in response.stop:  # After the renewal, which lets a frozen attempt handle its stop signal.
            self._stop(stop)
        for noted in response.noted:
            run = run_of(noted.task, noted.attempt)
            if (held := self._held.get(run)) is not None and held.state == "ended":
                self._forget(run)
        self.start_ready(now_s)
        self._return_overdue(now_s)

    def _accept(self, assigned: Assigned, now_s: float) -> None:
        """Queue a newly assigned attempt, unless this agent already holds it."""
        run = run_of(assigned.task, assigned.attempt)
        spec = assigned.spec
        if run not in self._held and assigned.granted and spec.ports:
            # The leader has recorded its start, as after a restore, with ports that are no longer reserved
            # here. Hand it back, so that its next assignment picks and records new ones.
            end = Ended(assigned.task, assigned.attempt, started=False)
            self._held[run] = Held(Attempt(assigned.task, assigned.attempt), "ended", Allocation({}), end=end)
        elif run not in self._held:
            allocation = Allocation(
                {"cpu": CORE, **spec.needs},
                lease_s=LEASE_SHARE * (spec.lost_after_ms or 0) / 1000,
                service=assigned.service,
                session=assigned.session,
                is_container=spec.image is not None,
                grace_s=spec.stop_timeout_ms / 1000,
                pauses=spec.on_disconnect == "pause",
                keeps_logs=assigned.keeps_logs,
            )
            attempt = Attempt(assigned.task, assigned.attempt)
            self._held[run] = Held(
                attempt, "waiting", allocation, assigned, granted=assigned.granted, since_s=now_s
            )

    def _stop(self, stop: Stop) -> None:
        """Carry out the leader's request to stop an attempt, according to the attempt's state."""
        attempt = Attempt(stop.task, stop.attempt)
        run = run_of(attempt.task, attempt.attempt)
        held = self._held.get(run)
        if held is None or held.state == "waiting":
            self._held.pop(run, None)
            if stop.cancelled:  # The leader waits for its end report, even if it has not started.
                end = Ended(attempt.task, attempt.attempt, reason="cancelled before it started")
                self._held[run] = Held(attempt, "ended", Allocation({}), end=end)
        elif held.state == "running" and stop.reason:
            self._executor.interrupt(run, stop.reason)
        elif held.state == "running":
            self._executor.stop(run, 0.0 if stop.force else held.taken.grace_for(cancelled=stop.cancelled))
            if not stop.cancelled:
                held.state = "dropped"
        elif held.state == "ended" and not stop.cancelled:
            self._forget(run)

    def _still_leased(self, attempts: tuple[Attempt, ...], now_s: float) -> set[str]:
        """Return those that run under a valid lease. No earlier leader can have declared them lost."""
        reported = {run_of(each.task, each.attempt) for each in attempts}
        leased = {run for run, held in self._held.items() if held.state == "running" and now_s < held.pause_s}
        return reported & leased

    def _renew_leases(self, runs: set[str], sent_s: float, lease_s: float) -> None:
        """Extend the leases of these attempts, counted from when the heartbeat was sent."""
        leases = {}
        for run in runs & self._held.keys():
            held = self._held[run]
            held.until_s = max(held.until_s, sent_s + max(lease_s, held.taken.lease_s))
            held.pause_s = held.until_s - min(LEASE_GRACE_S, (held.until_s - sent_s) / 4)
            if held.state == "running":
                leases[run] = held.until_s
        if leases:
            self._executor.extend_leases(leases)

    def start_ready(self, now_s: float) -> None:
        """Start the attempts that have the leader's permission, a lease and capacity, oldest first."""
        ready = [
            (run, held) for run, held in self._held.items()
            if held.state == "waiting" and held.granted and held.until_s >= now_s + MIN_LEASE_S
        ]  # fmt: skip
        if not ready or self.is_closed:
            return
        free = dict(self._capacity)
        for held in self._held.values():
            if held.state in {"running", "dropped"}:
                _take(free, held.taken.needs)
        oversized = None
        for run, held in ready:
            if held.taken.needs == oversized or not _fits(free, held.taken.needs):
                oversized = held.taken.needs
            elif not (held.taken.volumes and held.taken.volumes & self.volumes_in_use):
                assert held.assigned is not None
                _take(free, held.taken.needs)
                gpus = self._free_gpus(held.taken.needs.get("gpu", 0))
                held.taken = msgspec.structs.replace(held.taken, gpus=gpus)
                held.state = "running"
                self._executor.start(run, held.assigned, held.taken, held.until_s)

    def _return_overdue(self, now_s: float) -> None:
        """Hand back to the leader, as not started, attempts that have waited too long for capacity."""
        max_queued_s = 0.0 if self.is_closed else MAX_QUEUED_S
        for held in self._held.values():
            if held.state == "waiting" and held.granted and now_s >= held.since_s + max_queued_s:
                held.state = "ended"
                held.end = Ended(held.attempt.task, held.attempt.attempt, started=False)

    def _free_gpus(self, count: int) -> tuple[int, ...]:
        """Return the indexes of up to `count` GPUs that no attempt uses."""
        if not count:
            return ()
        used = {gpu for held in self._held.values() for gpu in held.taken.gpus if held.state != "ended"}
        return tuple([gpu for gpu in self._gpus if gpu not in used][:count])

    def _forget(self, run: str) -> None:
        del self._held[run]
        self._executor.forget(run)

    # Handling the supervisor's reports that a command has started or ended.

    def on_running(self, run: str, allocation: Allocation) -> None:
        """Record that a command is running, adopting it if a previous daemon started it."""
        if run not in self._held:
            self._held[run] = Held(attempt_of(run), "running", allocation, granted=True)

    def on_ended(self, run: str, end: Ended) -> None:
        """Record that a command and all its descendants have exited."""
        held = self._held.setdefault(run, Held(attempt_of(run), "ended", Allocation({})))
        if held.state == "dropped":
            self._forget(run)
        else:
            held.state = "ended"
            held.end = end


def _fits(free: Mapping[str, int], needs: Mapping[str, int]) -> bool:
    """Return whether the free capacity covers `needs`."""
    return all(free.get(name, 0) >= amount for name, amount in needs.items())


def _take(free: dict[str, int], needs: Mapping[str, int]) -> None:
    """Subtract `needs` from the free capacity."""
    for name, amount in needs.items():
        free[name] = free.get(name, 0) - amount
