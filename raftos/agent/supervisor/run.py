"""The life cycle of one supervised command.

| state   | meaning                                             | until                           |
|---------|-----------------------------------------------------|---------------------------------|
| running |                                                     | its main process exits          |
| closing | remaining processes are killed, and output drained  | end of output, or at most 1 s   |
| ended   | the outcome is in the record                        | the agent forgets it            |

A command is stopped with its stop signal, then SIGKILL after a grace period; the first reason to stop it is
reported. It then counts as running until its last process exits, so that a shell that dies of the signal does
not cut its children short. A process that was not signalled gets the signal once its parent is gone.

If its lease is not renewed, a command gets the signal shortly before the expiry and SIGKILL at the expiry.
With `max_pause_s` it is frozen instead, unless it is being stopped. Only a lease that is still valid thaws
it. A frozen command is killed without a stop signal, because another attempt may be running by then.

A shutdown signals the processes of a host in any order. So a task that exits by itself stays closing for a
moment (`settled_s`), and is lost if the supervisor gets SIGTERM meanwhile.

Times are seconds of CLOCK_BOOTTIME, which runs during suspend and ignores changes to the wall clock.
"""

from __future__ import annotations

import json
import math
import os
import resource
import signal
import stat
import time
from contextlib import suppress
from typing import Any, Literal, NamedTuple

from raftos.agent.output import STDERR, Writer
from raftos.agent.supervisor import procfs
from raftos.agent.supervisor.containment import Group, Limits, OomCause
from raftos.agent.supervisor.freezer import Freezer, kill_stopped
from raftos.agent.supervisor.spawn import NOT_FOUND, User, environment, explain_not_found
from raftos.common.limits import LEASE_GRACE_S, MAX_RESULT_BYTES, MIN_LEASE_S
from raftos.levels import (
    PAUSE_SINCE,
    PRINCIPALS_SINCE,
    SESSION_OPTIONS_SINCE,
    SESSIONS_SINCE,
    STOP_OPTIONS_SINCE,
    TASK_OUTPUT_SINCE,
    TASKS_SINCE,
)

GRACE_S = 10.0
"""The default time from the stop signal to SIGKILL."""
STORE_S = 300.0
"""How long a job's launcher may outlive the stop timeout, to upload the checkpoint."""
NEVER_S = math.inf
RETRY_S = 0.1
"""The interval at which SIGKILL is repeated until the command has exited."""
ORPHANS_S = 0.05
"""The interval at which the processes that outlive a stopped command's main process are checked."""
DRAIN_S = 1.0
"""How long output is read after a command exits, as a surviving process may hold the pipe open."""
SETTLE_S = 1.0
"""How long a task's exit is held back if it looks like a shutdown: after SIGTERM, or without a daemon."""

# Any other exit after `SETTLE_S` is held back this long, but at most for this share of the run time.
BRIEF_SETTLE_S = 0.1
BRIEF_SETTLE_SHARE = 0.01

OOM_EXIT_S = 2.0
"""If a command that survives OOM kills exits within this time of one, the kill is taken as the cause."""
STDERR_TAIL_BYTES = 4_096
MAX_RESULT_LEVELS = 100
RESULT = ".raftos-result"
LOST_MARKER = ".raftos-lost"
RELAY_MARKER = ".raftos-relay"
"""As in `launcher/layout.py`, which the supervisor does not import."""

# The allowance for podman, which shares a task's cgroup. The container's own cgroup has the exact limits.
ENGINE_BYTES = 128 * 2**20
ENGINE_PROCESSES = 128


Reason = Literal[
    "exited", "stopped", "time_limit", "memory_limit", "lease", "lost", "not_started", "unenforced"
]
Deadline = tuple[float, float, str]
"""For the guard: until when a command may run, how long it may be frozen after that, and its cgroup."""


class Order(NamedTuple):
    """A request to start a command. `note` is opaque agent data, returned with every event."""

    run: str
    argv: list[str]
    environment: dict[str, str]
    user: str | None = None
    folder: str | None = None
    """The working directory; `scratch` by default."""
    scratch: str | None = None
    output: str | None = None
    """The directory for the command's output; None if the order comes with stdio descriptors."""
    until_s: float | None = None
    """When the lease expires unless it is extended; None if the command has no lease."""
    time_limit_s: float | None = None
    memory_bytes: int | None = None
    cpu_weight: int | None = None
    note: Any = None
    output_limit_bytes: int | None = None
    uid: int | None = None
    """Run with this uid and gid, which need no entry in /etc/passwd, and create `home` for it."""
    home: str | None = None
    open_files: int | None = None
    """The soft limit on open files; None for the default."""
    cpu_limit: int | None = None
    """A hard CPU limit, in millicores."""
    max_processes: int | None = None
    enforced: bool = False
    """Whether to kill the command if the kernel cannot enforce all its resource limits."""
    container_env: str | None = None
    """If set, `argv` has a `podman run`, which gets a cgroup and reads this text from stdin."""
    stop_signal: int | None = None
    """None for SIGTERM."""
    grace_s: float | None = None
    """The time from the stop signal to SIGKILL; None for the default."""
    signals_main_only: bool = False
    files: dict[str, str] | None = None
    """Files to create below `scratch`, by relative path, in base64."""
    survives_oom: bool = False
    """Whether only its largest process is killed when it exceeds `memory_bytes`."""
    within: str | None = None
    """A running command whose account, environment and limits it shares, and which gets its leftovers."""
    max_pause_s: float = 0.0
    """How long it may stay frozen after its lease has expired; 0 to stop it instead."""
    tmp: str | None = None
    """A directory to create as its `TMPDIR`. Supervisors before 0.5.0 start the command without it."""
    store_s: float = 0.0
    """If set, the main process is a job's launcher. It passes the stop signal on, and is killed this much
    later than the other processes. Supervisors before 0.8.0 treat it like the others.
    """

    @property
    def limits(self) -> Limits:
        memory = self.memory_bytes
        pids = self.max_processes
        if self.container_env is not None:
            memory = memory and memory + ENGINE_BYTES
            pids = pids and pids + ENGINE_PROCESSES
        return Limits(self.cpu_limit, memory, pids, self.cpu_weight, not self.survives_oom)

    @property
    def level(self) -> int:
        """The lowest supervisor protocol version that supports every field set; older ones ignore fields."""
        if self.max_pause_s:
            return PAUSE_SINCE
        if self.within:
            return SESSION_OPTIONS_SINCE
        if self.grace_s or self.signals_main_only or self.files:
            return STOP_OPTIONS_SINCE
        if self.enforced or self.container_env is not None:
            return SESSIONS_SINCE
        if self.uid is not None:
            return PRINCIPALS_SINCE
        return TASKS_SINCE if self.output_limit_bytes is None else TASK_OUTPUT_SINCE

    @property
    def place(self) -> str:
        return self.folder or self.scratch or "/"


def boot_s() -> float:
    return time.clock_gettime(time.CLOCK_BOOTTIME)


class Usage:
    """A command's CPU seconds and sampled memory usage."""

    def __init__(self) -> None:
        self.cpu_s = 0.0
        self.peak_bytes = 0
        self.byte_seconds = 0.0
        self._measured_s: float | None = None

    def measure(self, held_bytes: int, now_s: float, since_s: float) -> None:
        self.peak_bytes = max(self.peak_bytes, held_bytes)
        self.byte_seconds += held_bytes * (now_s - (self._measured_s or since_s))
        self._measured_s = now_s

    def end(self, waited: resource.struct_rusage, counted_cpu_s: float | None, ran_s: float) -> None:
        """Finalize the usage. `waited`, from wait4(2), is the fallback when there is no cgroup or sample."""
        self.cpu_s = waited.ru_utime + waited.ru_stime if counted_cpu_s is None else counted_cpu_s
        # A child inherits the supervisor's peak RSS, so `ru_maxrss` reflects the command only if higher.
        if self._measured_s is None and waited.ru_maxrss > resource.getrusage(resource.RUSAGE_SELF).ru_maxrss:
            self.peak_bytes = waited.ru_maxrss * 1024
            self.byte_seconds = self.peak_bytes * ran_s


class Run:
    def __init__(
        self, order: Order, user: User, group: Group, pid: int, began_s: float, variables: dict[str, str]
    ) -> None:
        self.order = order
        self.variables = variables
        self.user = user
        self.group = group
        self.pid = group.first = pid
        self.state: Literal["running", "closing", "ended"] = "running"
        self.open_streams: set[int] = set()
        self.output = None if order.output is None else Writer(order.output, order.output_limit_bytes)
        self.usage = Usage()
        self.began_s = began_s
        self.began_ms = time.time_ns() // 1_000_000
        self.closing_s = 0.0
        self._reason: Reason | None = None
        self.until_s: float | None = None
        self.was_killed = False
        """Whether the supervisor has sent the command SIGKILL, and so has met the lease's deadline."""
        self._warn_s = self._kill_s = NEVER_S
        self._kill_main_s = NEVER_S
        """Later than `_kill_s` only for a launcher, and never after the lease."""
        self._limit_s = NEVER_S if order.time_limit_s is None else self.began_s + order.time_limit_s
        self._status = 0
        self._waited: resource.struct_rusage | None = None
        """Set once the main process has exited."""
        self._signalled: set[int] = set()
        self._oom_cause: OomCause | None = None
        self.memory_kills = 0
        """With `survives_oom`: how many of its processes were killed for its memory limit."""
        self._kernel_kills = 0
        self._memory_kill_s = -NEVER_S
        self._freezer = Freezer(group)
        self._paused_s: float | None = None
        self.total_paused_s = 0.0
        self.may_resume = False
        """Whether it is frozen and has a new lease. The guard must learn that before the next `check`."""
        if order.until_s is not None:
            self.until_s = 0.0
            self.cover(order.until_s)
        self._stderr_tail = b""

    # Stopping the command, and enforcing its lease and limits.

    def stop(self, reason: Reason, now_s: float, grace_s: float | None = None) -> None:
        """Send the stop signal, and schedule SIGKILL for the end of the grace period."""
        if reason == "stopped" and grace_s != 0:
            self._resume(now_s)  # A cancelled attempt that is still current gets its grace period.
        if self._paused_s is not None:
            self._kill_s = self._kill_main_s = now_s
        if self.state == "running" or reason == "lost":
            self._reason = self._reason or reason
        if self.state == "running":
            if self._kill_s == NEVER_S:
                if reason in {"lease", "lost"}:
                    self._mark(LOST_MARKER)
                is_relayed = bool(self.order.store_s) and self._mark(RELAY_MARKER)
                self._signal(self.pid if is_relayed or self.order.signals_main_only else -self.pid)
            grace_s = (self.order.grace_s or GRACE_S) if grace_s is None else grace_s
            self._kill_s = min(self._kill_s, now_s + grace_s)
            store_s = self.order.store_s if grace_s and reason != "lease" else 0.0
            self._kill_main_s = min(self._kill_main_s, now_s + grace_s + store_s)

    def _mark(self, name: str) -> bool:
        """Leave a note for the command in its scratch directory. Returns whether it is there."""
        if self.order.scratch is None:
            return False
        with suppress(OSError):
            os.mkdir(f"{self.order.scratch}/{name}")
        return os.path.lexists(f"{self.order.scratch}/{name}")

    def _signal(self, target: int) -> None:
        # A stopped process needs SIGCONT to react.
        for number in (self.order.stop_signal or signal.SIGTERM, signal.SIGCONT):
            with suppress(ProcessLookupError, PermissionError):
                os.kill(target, number)

    def _signal_orphans(self) -> bool:
        """Pass the stop signal on to processes whose parent is gone. Returns whether any process is left."""
        stats = filter(None, map(procfs.read_stat, self.group.pids()))
        left = {each.pid: each for each in stats if each.state != "Z"}
        for pid, process in left.items():
            had_it = pid in self._signalled or (
                process.group == self.pid and not (self.order.signals_main_only or self.order.store_s)
            )
            if process.parent not in left and not had_it:
                self._signalled.add(pid)
                self._signal(pid)
        return bool(left)

    def cover(self, until_s: float) -> None:
        """Extend the lease to `until_s`. A lease is never shortened."""
        if self.until_s is not None and until_s > self.until_s:
            self.until_s = until_s
            left_s = max(0.0, until_s - boot_s())
            self._warn_s = until_s - min(LEASE_GRACE_S, left_s / 4)
            if self.order.max_pause_s and self._paused_s is None and self._freezer.is_cgroup_frozen():
                self._paused_s = boot_s()  # The guard froze it.
            self.may_resume = self._paused_s is not None and left_s >= MIN_LEASE_S

    def deadline(self) -> Deadline | None:
        """What the guard enforces. It kills a command that is being thawed, which would undo a freeze."""
        if self.until_s is None or self.was_killed:
            return None
        if self._paused_s is None and self.order.max_pause_s:
            return self.until_s, self.order.max_pause_s, self.group.cgroup
        return self.until_s + (0.0 if self.may_resume else self.order.max_pause_s), 0.0, ""

    def _pause(self, now_s: float, until_s: float) -> bool:
        """Freeze the command, or keep it frozen. Returns False if it must be stopped instead."""
        if not self.order.max_pause_s or self._kill_s < NEVER_S:
            return False
        self._paused_s = self._paused_s or now_s
        return now_s < until_s + self.order.max_pause_s and self._freezer.freeze()

    def _resume(self, now_s: float) -> None:
        # `now_s` may be from before a stall.
        if self.may_resume and self._paused_s is not None and boot_s() < min(self._warn_s, self._kill_s):
            self._freezer.thaw()
            self._limit_s += now_s - self._paused_s
            self.total_paused_s += now_s - self._paused_s
            self._paused_s = None
        self.may_resume = False

    def _kill(self) -> None:
        if self._paused_s is not None:
            kill_stopped(self.group.pids())
        self.group.kill()

    def _kill_all_but_main(self) -> None:
        """All are stopped first, so that none sees another die and then exits as if it had finished."""
        others = set(self.group.pids()) - {self.pid}
        for number in (signal.SIGSTOP, signal.SIGKILL):
            for pid in others:
                with suppress(ProcessLookupError, PermissionError):
                    os.kill(pid, number)

    def check(self, now_s: float) -> float:
        """Enforce the lease, the time limit and the grace period; return the time of the next check."""
        if self.state != "running":
            return self.closing_s + DRAIN_S
        self._resume(now_s)
        if self.until_s is not None and (now_s >= self._warn_s or self._paused_s is not None):
            if self._pause(now_s, self.until_s):
                return now_s + RETRY_S if now_s < self.until_s else self.until_s + self.order.max_pause_s
            self.stop("lease", now_s, self.until_s - now_s)
        if now_s >= self._limit_s:
            self.stop("time_limit", now_s)
        if self._waited is not None:
            if now_s >= self._kill_s or not self._signal_orphans():
                self._close(self._waited, now_s)
            return now_s + ORPHANS_S
        if now_s >= self._kill_main_s:
            self._kill()
            self.was_killed = True
            return now_s + RETRY_S
        if now_s >= self._kill_s:
            self._kill_all_but_main()
            return min(now_s + RETRY_S, self._kill_main_s)
        return min(due_s for due_s in (self._warn_s, self._limit_s, self._kill_s) if due_s > now_s)

    def apply_limits(self) -> bool:
        """Set the command's limits, and return whether the kernel enforces all of them."""
        try:
            return self.order.limits.controllers <= self.group.limit(self.order.limits)
        except OSError:
            self.group.limits_memory = False
            return False

    def measure(self, now_s: float) -> None:
        """Sample the command's memory usage, and kill it if that exceeds its limit."""
        sizes = {pid: procfs.private_bytes(pid) for pid in self.group.pids()}
        held = sum(sizes.values())
        self.usage.measure(held, now_s, self.began_s)
        limit = self.order.limits.memory
        if limit is None or self.state != "running":
            return
        is_over = held > limit and not self.group.limits_memory
        if self.order.survives_oom:
            if is_over:
                with suppress(ProcessLookupError, PermissionError):
                    os.kill(max(sizes, key=sizes.__getitem__), signal.SIGKILL)
            self._count_memory_kills(now_s, int(is_over))
        # Kill all of the command's processes: with cgroup v1, the kernel's OOM killer kills only one.
        elif is_over or self.group.oom_cause() == "limit":
            self._reason = self._reason or "memory_limit"
            if self.order.store_s and sizes.get(self.pid, 0) <= limit:
                self._kill_s = min(self._kill_s, now_s)
                self._kill_main_s = min(self._kill_main_s, now_s + self.order.store_s)
                self._kill_all_but_main()  # The launcher stores a checkpoint that is at rest.
            else:
                self._kill()

    def _count_memory_kills(self, now_s: float, kills: int = 0) -> None:
        """Add the kernel's new kills to the supervisor's `kills`. A re-enabled controller counts from 0."""
        before, self._kernel_kills = self._kernel_kills, self.group.oom_kills()
        if self._kernel_kills > before and self.group.oom_cause() == "limit":
            kills += self._kernel_kills - before
        if kills:
            self.memory_kills += kills
            self._memory_kill_s = now_s

    def on_main_exit(self, status: int, waited: resource.struct_rusage, now_s: float) -> None:
        """Handle the exit of the main process. Other processes are killed, unless they have grace left."""
        self.group.first = None  # The main process has been reaped, so the kernel may reuse its pid.
        self._status = status
        self._waited = waited
        # What podman leaves behind is its own cleanup, and no part of the container.
        has_grace = now_s < self._kill_s < NEVER_S and self.order.container_env is None
        if not (has_grace and self._signal_orphans()):
            self._close(waited, now_s)

    def _close(self, waited: resource.struct_rusage, now_s: float) -> None:
        self._kill()
        self.was_killed = True
        self.usage.end(waited, self.group.cpu_s(), now_s - self.began_s)
        self._oom_cause = self.group.oom_cause()
        if self.order.survives_oom and self._oom_cause != "node":
            self._count_memory_kills(now_s)
            self._oom_cause = "limit" if now_s - self._memory_kill_s < OOM_EXIT_S else None
        if self._oom_cause == "limit":
            self.usage.peak_bytes = max(self.usage.peak_bytes, self.order.memory_bytes or 0)
            self._reason = self._reason or "memory_limit"
        self.state = "closing"
        self.closing_s = now_s

    # Storing the command's output.

    def take(self, stream: int, data: bytes) -> None:
        if self.output is not None:
            self.output.write(stream, data, time.time_ns() // 1_000_000)
        if stream == STDERR:
            self._stderr_tail = (self._stderr_tail + data)[-STDERR_TAIL_BYTES:]

    # Reporting how the command ended.

    def settled_s(self, *, has_daemon: bool) -> float:
        """The time from which the exit of a closing command counts as its result."""
        if self._reason is not None or self.until_s is None:
            return 0.0
        if not has_daemon or self._exit_code() == 128 + signal.SIGTERM:
            return self.closing_s + SETTLE_S
        ran_s = self.closing_s - self.began_s
        return self.closing_s + min(BRIEF_SETTLE_S, ran_s * BRIEF_SETTLE_SHARE) if ran_s > SETTLE_S else 0.0

    def end(self) -> dict[str, Any]:
        """Mark the run as ended, and return the `end` record for the agent."""
        self.state = "ended"
        exit_code = self._exit_code()
        message = _last_line(self._stderr_tail)
        result = None
        if exit_code == NOT_FOUND:
            path = environment(self.user, self.order.environment)["PATH"]
            message = explain_not_found(self.order.argv[0], self.order.place, path, self.user) or message
        result_error = ""
        try:
            result = self._result()
        except (OSError, ValueError) as error:
            result_error = str(error.strerror if isinstance(error, OSError) else error)
            self.take(STDERR, f"raftos: its result was dropped: {result_error}\n".encode())
        if self.output is not None:
            self.output.close()
        return {
            "reason": self._reason or "exited",
            "exit_code": exit_code,
            "message": message,
            "node_oom": self._oom_cause == "node",
            "was_paused": self._paused_s is not None,
            "paused_s": round(self.total_paused_s, 1),
            "result": result,
            "result_error": result_error,
            "began_ms": self.began_ms,
            "ended_ms": time.time_ns() // 1_000_000,
            "ran_s": round(boot_s() - self.began_s, 3),
            "cpu_s": round(self.usage.cpu_s, 3),
            "peak_bytes": self.usage.peak_bytes,
            "byte_seconds": round(self.usage.byte_seconds),
            "output_bytes": 0 if self.output is None else self.output.position,
        }

    def _exit_code(self) -> int:
        """The exit code as a shell reports it: 128 + N after signal N."""
        code = os.waitstatus_to_exitcode(self._status)
        return code if code >= 0 else 128 - code

    def _result(self) -> Any:
        """The JSON in `$RAFTOS_RESULT`, which the command controls. Raises OSError, ValueError."""
        if self.order.scratch is None:
            return None
        try:
            file = os.open(f"{self.order.scratch}/{RESULT}", os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
        except FileNotFoundError:
            return None
        try:
            found = os.fstat(file)
            if not stat.S_ISREG(found.st_mode) or found.st_uid != self.user.uid:
                raise ValueError("it is not a regular file owned by the task's user")
            content = os.read(file, MAX_RESULT_BYTES + 1)
        finally:
            os.close(file)
        if len(content) > MAX_RESULT_BYTES:
            raise ValueError(f"it has {found.st_size} bytes; the limit is {MAX_RESULT_BYTES}")
        try:
            value = json.loads(content) if content.strip() else None
            check_result(value)
        except json.JSONDecodeError as error:
            raise ValueError(f"it is not JSON ({error})") from None
        except (ValueError, RecursionError):
            raise ValueError(f"it is not JSON, or nested more than {MAX_RESULT_LEVELS} times") from None
        return value


def check_result(value: Any, levels: int = MAX_RESULT_LEVELS) -> None:
    """Raise ValueError for values that Python's JSON parser accepts and the agent's does not.

    These are NaN, infinity, lone surrogates and nesting deeper than `levels`.
    """
    if isinstance(value, str):
        value.encode()
    elif isinstance(value, float) and not math.isfinite(value):
        raise ValueError("it is not a number")
    elif isinstance(value, dict | list):
        if not levels:
            raise ValueError("it is nested too deeply")
        for each in (*value, *value.values()) if isinstance(value, dict) else value:
            check_result(each, levels - 1)


def _last_line(output: bytes) -> str:
    lines = output.decode(errors="replace").strip().splitlines()
    return lines[-1].strip() if lines else ""
