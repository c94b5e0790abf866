"""The supervisor's running commands: launch, monitoring and termination.

Nothing here blocks: descriptors are registered with the event loop, and `check` handles the timers.
"""

from __future__ import annotations

import binascii
import errno
import os
import resource
import secrets
import selectors
import stat
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import partial
from typing import Any

from raftos.agent.output import STDERR, STDOUT
from raftos.agent.supervisor import procfs, user_names
from raftos.agent.supervisor.containment import MARK, Branch, Containment, Group, Tree
from raftos.agent.supervisor.forks import ForkServer
from raftos.agent.supervisor.record import CommandRecord
from raftos.agent.supervisor.run import DRAIN_S, RESULT, Order, Run, boot_s
from raftos.agent.supervisor.spawn import (
    CannotRun,
    DescriptorReserve,
    User,
    acting_as,
    environment,
    launch,
    launch_within,
    user,
)
from raftos.agent.supervisor.tmp_link import TmpLink
from raftos.common.system import memfd_create

MEASURE_S = 1.0
"""The interval at which the memory usage of commands is sampled."""
EMPTY_S = 0.02
"""The retry interval for removing the cgroup of a command that has just ended."""
READ_BYTES = 256 * 1024
DESCRIPTORS_PER_RUN = 3
"""The descriptors that a running command uses in the supervisor: two pipes and an output file."""
OWN_DESCRIPTORS = 64
"""Descriptors reserved for the supervisor, which opens files to measure and kill commands."""


class LeaseExpired(Exception):
    """A command's lease ended before it was launched."""


class Commands:
    """The running commands. `notify` is called with a run's name whenever its record changes.

    `publish` gives the guard the deadlines of `runs`, and that of an order which is about to be launched.
    """

    def __init__(
        self,
        selector: selectors.BaseSelector,
        record: CommandRecord,
        containment: Containment,
        notify: Callable[[str], None],
        has_daemon: Callable[[], bool],
        publish: Callable[[Order | None], None],
    ) -> None:
        self.containment = containment
        self.runs: dict[str, Run] = {}
        """The commands that have not ended, by run name."""
        self.fork_server = ForkServer(containment.spared)
        self._has_daemon = has_daemon
        self._selector = selector
        self._record = record
        self._notify = notify
        self._publish = publish
        self._devnull = os.open(os.devnull, os.O_RDWR)
        self._reserve = DescriptorReserve(self._devnull)
        self._by_pid: dict[int, Run] = {}
        self._emptying: list[Group] = []
        """The cgroups of ended commands that cannot be removed yet, because processes are still exiting."""
        self._measured_s = 0.0
        self._tmp_link = TmpLink()
        self._last_account: tuple[object, User, dict[str, str]] | None = None
        """Consecutive tasks of one account share its lookup and set-up, for at most a second."""

    @property
    def is_idle(self) -> bool:
        return not self.runs and not self._emptying

    # Starting commands.

    def start(self, order: Order, streams: list[int]) -> None:
        """Start a command, or record why it cannot start. `streams` is its stdio if it has no `output`."""
        try:
            _check_lease(order)
            self._launch(order, streams)
        except LeaseExpired:
            # The lease has expired, so the task may already run elsewhere. With an empty reason, the cluster
            # requeues the task without counting the attempt against its `retries` or `losses` limit.
            self._record_not_started(order, None, "", is_broken=True)
        except CannotRun as error:
            # Blame the node only if the supervisor's own scratch directory is unusable. A working directory
            # that the task requested may be missing here but exist on another node.
            is_broken = error.exit_code is None and order.folder is None
            self._record_not_started(order, error.exit_code, str(error), is_broken=is_broken)
        except OSError as error:
            self._record_not_started(
                order, None, f"it could not be started: {error.strerror}", is_broken=True
            )

    def _record_not_started(
        self, order: Order, exit_code: int | None, message: str, *, is_broken: bool
    ) -> None:
        """Record that a command did not start. `is_broken` means that the node is at fault."""
        self._publish(None)
        self._remove_unused_link()
        now_ms = time.time_ns() // 1_000_000
        end = {
            "reason": "not_started", "exit_code": exit_code, "message": message, "is_broken": is_broken,
            "began_ms": now_ms, "ended_ms": now_ms,
        }  # fmt: skip
        self._record.append_best_effort({"run": order.run, "note": order.note, "end": end})
        self._notify(order.run)

    def _launch(self, order: Order, streams: list[int]) -> None:
        """Spawn a command. Raises CannotRun, LeaseExpired or OSError, in which case nothing was started."""
        limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        if OWN_DESCRIPTORS + DESCRIPTORS_PER_RUN * len(self.runs) >= limit:
            raise OSError(errno.EMFILE, f"the limit of {limit} open files is reached; raise `ulimit -n`")
        if order.within is not None:
            self._launch_within(self.runs.get(order.within), order, streams)
            return
        account, identity = self._look_up_account(order)
        mark = secrets.token_hex(8)
        variables = {**order.environment, **identity, MARK: mark}
        if order.scratch is not None:
            make_scratch(order.scratch, account)
            _write_files(order, account)
            variables["RAFTOS_RESULT"] = f"{order.scratch}/{RESULT}"
        if order.tmp is not None:
            make_scratch(order.tmp, account)
            variables["TMPDIR"] = self._tmp_link.shorten(order.tmp)
        group = self.containment.group(order.run, mark, order.limits)
        pipes: list[int] = []
        stdio = streams or [self._devnull]
        with ExitStack() as on_failure, ExitStack() as always:
            on_failure.callback(group.remove)
            argv = order.argv
            if order.container_env is not None:
                after_run = argv.index("run") + 1
                argv = [*argv[:after_run], f"--cgroup-parent={group.container_parent()}", *argv[after_run:]]
                env_file = always.enter_context(os.fdopen(memfd_create("environment"), "wb"))
                env_file.write(order.container_env.encode())
                env_file.seek(0)
                stdio = [env_file.fileno()]
            if not streams:
                for _ in (STDOUT, STDERR):
                    read_end, write_end = os.pipe()
                    on_failure.callback(os.close, read_end)
                    always.callback(os.close, write_end)
                    pipes.append(read_end)
                    stdio.append(write_end)
            whole_environment = environment(account, variables)
            child = self.fork_server.fork(order, account, whole_environment)
            if child is not None:
                always.callback(child.close)
            self._announce(order, account, mark)
            began_s = boot_s()  # A short command may end before `launch` returns.
            pid = None if child is None else child.launch(group, stdio)
            if pid is None:
                with self._reserve.released():
                    pid = launch(
                        argv,
                        whole_environment,
                        order.working_directory,
                        group,
                        stdio,
                        account,
                        is_scratch=order.folder is None,
                        open_files=order.open_files,
                    )
            on_failure.pop_all()
        self._follow(Run(order, account, group, pid=pid, began_s=began_s, variables=variables), pipes)

    def _look_up_account(self, order: Order) -> tuple[User, dict[str, str]]:
        """Return the order's user and the variables that name it, cached for a second. Raises OSError."""
        inputs = [order.environment.get(name) for name in user_names.INPUTS]
        key = (int(boot_s()), order.user, order.uid, order.home, inputs)
        if self._last_account is None or self._last_account[0] != key:
            account = account_of(order)
            self._last_account = (key, account, _identity(order, account))
        _, account, identity = self._last_account
        return account, identity

    def _launch_within(self, session: Run | None, order: Order, streams: list[int]) -> None:
        """Spawn a command with the account, environment and cgroup of a running session."""
        if session is None or session.state != "running":
            raise CannotRun(None, "its session has closed")
        mark = session.variables[MARK]
        variables = environment(session.user, session.variables)
        self._announce(order, session.user, mark)
        pid = launch_within(
            order.argv, variables, session.order.working_directory, session.group, streams, session.user
        )
        # A branch of an empty tree has only the descendants of its main process.
        run = Run(order, session.user, Branch(Tree(), mark), pid=pid, began_s=boot_s(), variables={})
        self._follow(run, [])

    def _announce(self, order: Order, account: User, mark: str) -> None:
        """Record a command and give the guard its lease, just before launch. Raises LeaseExpired, OSError."""
        # Record before starting, so that the next supervisor finds the command if this one crashes.
        self._record.append(starting(order, account, mark, self.containment.kind))
        # The guard cannot freeze a launch and would kill every command, so this follows the disk writes.
        self._publish(order)
        _check_lease(order)

    def _follow(self, run: Run, pipes: list[int]) -> None:
        """Track a command that has just started: read its output, set its limits and report its pid."""
        name = run.order.run
        self.runs[name] = run
        self._by_pid[run.pid] = run
        self._publish(None)
        for stream, pipe in zip((STDOUT, STDERR), pipes, strict=False):
            os.set_blocking(pipe, False)
            run.open_streams.add(pipe)
            self._watch(pipe, partial(self._copy, run, stream, pipe))
        is_enforced = run.apply_limits()
        if run.order.enforced and not is_enforced:
            run.stop("unenforced", boot_s(), 0.0)
        process = procfs.read_stat(run.pid)
        ticks = None if process is None else process.started_ticks
        self._record.append_best_effort({"run": name, "pid": run.pid, "ticks": ticks})
        self._notify(name)

    def _watch(self, descriptor: int, on_readable: Callable[[], None]) -> None:
        self._selector.register(descriptor, selectors.EVENT_READ, on_readable)

    def _close(self, descriptor: int) -> None:
        self._selector.unregister(descriptor)
        os.close(descriptor)

    # Copying the output of commands, and handling their exit.

    def _copy(self, run: Run, stream: int, pipe: int) -> None:
        """Store the output that is available in a pipe, and close the pipe at its end."""
        with suppress(BlockingIOError):
            output = os.read(pipe, READ_BYTES)
            if output:
                run.store_output(stream, output)
                return
            run.open_streams.discard(pipe)
            self._close(pipe)
            self._finish_if_drained(run)

    def reap(self) -> None:
        """Reap all exited children, including the orphans that the supervisor inherited from commands."""
        with suppress(ChildProcessError):
            while True:
                pid, status, rusage = os.wait4(-1, os.WNOHANG)
                if pid == 0:
                    return
                self.containment.spared.discard(pid)
                run = self._by_pid.pop(pid, None)
                if run is not None:
                    run.on_main_exit(status, rusage, boot_s())
                    self._finish_if_drained(run)

    def _finish_if_drained(self, run: Run) -> None:
        """Finish a command that has exited, once its output has ended and its exit counts as its result."""
        is_drained = run.state == "closing" and not run.open_streams
        if is_drained and boot_s() >= run.settled_s(has_daemon=self._has_daemon()):
            self._finish(run)

    def _finish(self, run: Run) -> None:
        """Release a command's resources, then record and report its end."""
        for pipe in run.open_streams:
            self._close(pipe)
        end = run.end()
        if run.order.scratch is not None:
            with suppress(OSError):  # If the scratch directory is not empty, the agent removes it.
                os.rmdir(run.order.scratch)
        if not run.group.remove():
            self._emptying.append(run.group)
        del self.runs[run.order.run]
        self._remove_unused_link()
        self._record.append_best_effort({"run": run.order.run, "end": end})
        self._notify(run.order.run)

    def _remove_unused_link(self) -> None:
        if not self.runs:
            self._tmp_link.remove()

    # Enforcing leases and limits periodically.

    def check(self, now_s: float) -> float:
        """Enforce leases, time limits and memory limits; return the time of the next check."""
        next_s = now_s + MEASURE_S
        for run in list(self.runs.values()):
            paused_s = run.total_paused_s
            next_s = min(next_s, run.check(now_s))
            if run.total_paused_s != paused_s:  # It was thawed.
                self._notify(run.order.run)
            if run.state != "closing":
                continue
            settled_s = run.settled_s(has_daemon=self._has_daemon())
            if now_s < settled_s:
                next_s = min(next_s, settled_s)
            elif not run.open_streams or now_s >= run.closing_s + DRAIN_S:
                self._finish(run)
        if now_s >= self._measured_s + MEASURE_S:
            self._measured_s = now_s
            for run in self.runs.values():
                run.measure(now_s)
            self._tmp_link.refresh(now_s)
        self._emptying = [group for group in self._emptying if not group.remove()]
        return now_s + EMPTY_S if self._emptying else next_s

    def suspend_limits(self) -> None:
        """Disable the kernel's limits, so that systemd can start a daemon, and sample memory instead."""
        self.containment.suspend_limits()
        for run in self.runs.values():
            # Sample this command's memory from now on: a re-enabled memory controller counts only new pages.
            run.group.limits_memory = False

    def resume_limits(self) -> None:
        """Enable the kernel's limits again, and apply them to the running commands."""
        self.containment.resume_limits()
        for run in self.runs.values():
            run.apply_limits()

    def stop_all(self, grace_s: float) -> None:
        """Stop all commands as lost. `grace_s` applies to those without a grace period of their own."""
        for run in self.runs.values():
            run.stop("lost", boot_s(), run.order.grace_s or grace_s)


def _check_lease(order: Order) -> None:
    if order.until_s is not None and boot_s() >= order.until_s:
        raise LeaseExpired


def account_of(order: Order) -> User:
    """Return the system user that a command runs as; creates its home directory if needed. Raises OSError."""
    if order.uid is None or order.home is None:
        return user(order.user)
    account = User(order.user or str(order.uid), order.uid, order.uid, [], order.home)
    with suppress(FileExistsError):
        make_scratch(order.home, account)
    os.chown(order.home, order.uid, order.uid, follow_symlinks=False)
    _lock_other_homes(order.home, order.uid)
    return account


def _write_files(order: Order, account: User) -> None:
    """Create the order's files in its scratch directory, as the command's user, who owns it."""
    # A container may run as any user.
    mode = 0o400 if order.container_env is None else 0o444
    for name, content in (order.files or {}).items():
        path = f"{order.scratch}/{name}"
        with acting_as(account):
            os.makedirs(os.path.dirname(path), exist_ok=True)
            descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode)
            with open(descriptor, "wb") as file:
                os.fchmod(file.fileno(), mode)
                file.write(binascii.a2b_base64(content))


def _identity(order: Order, account: User) -> dict[str, str]:
    """Return the variables that replace the passwd entry of an account that has none."""
    shell = {}
    if order.uid is not None:
        shell["SHELL"] = order.environment.get("SHELL", user_names.shell())
    parent = "." if order.home is None else os.path.dirname(order.home)
    try:
        return shell | user_names.variables(account, parent, order.environment)
    except OSError as error:  # Most commands need no name, so a full disk must not stop them.
        with suppress(OSError):
            print(f"cannot give uid {account.uid} a name: {error}", file=sys.stderr)  # noqa: T201
        return shell


def _lock_other_homes(home: str, uid: int) -> None:
    """Give other home directories owned by `uid` to root, as a restored cluster can reissue a uid."""
    homes, name = os.path.split(home)
    prefix = f"{name.partition('-')[0]}-"
    for other in os.listdir(homes):
        path = os.path.join(homes, other)
        if other != name and other.startswith(prefix) and os.lstat(path).st_uid == uid:
            os.chown(path, 0, 0, follow_symlinks=False)
            os.chmod(path, 0o700)


def make_scratch(folder: str, account: User) -> None:
    """Create a directory for a user, inside one owned by the supervisor. Raises OSError.

    The parent may be in a world-writable directory. Another user who owned it could replace the new directory
    with a symlink, and be given ownership of its target.
    """
    parent = os.path.dirname(folder)
    if not os.access(parent, os.F_OK):
        with suppress(FileExistsError):
            os.mkdir(parent, 0o711)
    if not is_own_folder(parent):
        raise PermissionError(errno.EPERM, f"{parent} belongs to another user; remove it")
    os.mkdir(folder, 0o700)
    if account.uid != os.geteuid():
        os.chown(folder, account.uid, account.gid)


def is_own_folder(path: str) -> bool:
    """Return whether the path is a directory, not a symlink, owned by this process's user. Raises OSError."""
    status = os.lstat(path)
    return stat.S_ISDIR(status.st_mode) and status.st_uid == os.geteuid()


def starting(order: Order, account: User, mark: str, kind: str) -> dict[str, Any]:
    """Build the record saved before a command starts, by which a restarted supervisor finds its processes."""
    entry = {"run": order.run, "note": order.note}
    if order.store_s:
        entry["store_s"] = order.store_s
    return entry | {"boot": procfs.boot_id(), "uid": account.uid, "mark": mark, "kind": kind}


def lost(now_ms: int) -> dict[str, Any]:
    """Return the `end` record of a command whose supervisor exited before it."""
    return {
        "reason": "lost", "exit_code": None, "ended_ms": now_ms,
        "message": "it was killed because its supervisor exited",
    }  # fmt: skip
