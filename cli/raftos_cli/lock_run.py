"""Running a command while a lock is held: `raftos lock acquire NAME -- CMD...`.

The command runs in the foreground, with the CLI's terminal, streams and process group. Exit codes follow
`env` and `timeout`:

| code  | meaning                                                                          |
|-------|----------------------------------------------------------------------------------|
| CMD's | CMD exited; 128 + N if signal N killed it                                        |
| 125   | the lock was not acquired, or was lost: CMD gets SIGTERM, then SIGKILL after 5 s |
| 126   | CMD was found but cannot be executed                                             |
| 127   | CMD was not found                                                                |

Termination signals are forwarded, and the lock is held until the command exits. Signals from the terminal
(Ctrl-C) already reach the whole foreground group, so they are not forwarded again.

After such a signal, the loss of the lock or the command's death by a signal, all its descendants are stopped
before the lock is released. After a normal exit they keep running, because they may be daemons.

With --once-per, the lock only records that the command ran, and is left to expire. It needs no renewal, so
the command replaces this process.

If the CLI is killed with SIGKILL, `lock_watcher.py` stops the command while the lock expires.
"""

from __future__ import annotations

import asyncio
import os
import signal
import sys
from asyncio.subprocess import Process
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from functools import partial
from typing import Self

from raftos.client import Client
from raftos.client.aio import AsyncClient
from raftos.client.lock import AsyncLock, Holding
from raftos.client.process_tree import ProcessTree, run_command
from raftos.common.portable import IS_WINDOWS, available_signals
from raftos.errors import Conflict, NotFound, RaftosError
from raftos_cli.common.base import Invocation
from raftos_cli.common.wait_notice import waiting
from raftos_cli.lock_watcher import Watcher

FAILED = 125
NOT_EXECUTABLE = 126
NOT_FOUND = 127
FROM_TERMINAL = available_signals("SIGINT", "SIGQUIT", "SIGBREAK")
TERMINATING = (*FROM_TERMINAL, *available_signals("SIGTERM", "SIGHUP"))
FORWARDED = (*TERMINATING, *available_signals("SIGUSR1", "SIGUSR2"))
IGNORED_BY_PYTHON = available_signals("SIGPIPE", "SIGXFSZ")
"""`subprocess` resets these for a command, but `exec` does not."""


def hold(
    run: Invocation,
    words: Sequence[str],
    name: str,
    *,
    ttl_s: float,
    wait_s: float | None,
    owner: str | None,
    keep_trying: bool = False,
) -> int:
    """Run the command `words` while holding the lock, and return the exit code."""

    async def holding() -> int:
        """Acquire the lock, run the command, and release the lock."""
        endpoints = list(run.endpoints) or None
        async with AsyncClient(endpoints, run.context, timeout_s=run.timeout_s) as client:
            if keep_trying:
                lock = client.lock(name, ttl_s=ttl_s, wait_s=wait_s, owner=owner, keep_trying=True)
                await lock.acquire()
            else:
                lock = await _acquire(run, client, name, ttl_s, wait_s, owner)
            run.is_served = True
            try:
                code = await _run(lock, words, run, ttl_s)
            finally:
                with suppress(RaftosError):  # A failed release is harmless, because the lock's lease expires.
                    await lock.release()
            if code == 0 and lock.lost:  # Only the release has noticed it.
                raise Conflict(f"lock {name!r} was lost, so another holder may have run beside the command")
            return code

    try:
        with waiting(run, run.timeout_s):
            return asyncio.run(holding())
    except RaftosError as error:
        run.report(error)
        return FAILED


async def _acquire(
    run: Invocation, client: AsyncClient, name: str, ttl_s: float, wait_s: float | None, owner: str | None
) -> AsyncLock:
    """Acquire the lock, printing its current holder first if there is a wait. Raises RaftosError."""
    try:
        return await client.lock(name, ttl_s=ttl_s, wait_s=0, owner=owner).acquire()
    except Conflict as conflict:
        if wait_s == 0:
            raise
        run.output.say(f"waiting: {conflict.message.partition(';')[0]}")
    run.is_served = True
    return await client.lock(name, ttl_s=ttl_s, wait_s=wait_s, owner=owner).acquire()


def run_once(run: Invocation, words: Sequence[str], name: str, *, ttl_s: float, owner: str | None) -> int:
    """Run the command `words` unless another client did in the last `ttl_s`. Return the exit code."""
    try:
        with run.client() as client:
            mark = _mark_period(run, client, name, ttl_s, owner)
    except Conflict as conflict:
        run.output.remark(f"Not run again: {conflict.message.partition(';')[0]}.")
        return 0
    except RaftosError as error:
        run.report(error)
        return FAILED
    environment = os.environ | {"RAFTOS_LOCK_NAME": name, "RAFTOS_LOCK_TOKEN": str(mark.token)}
    try:
        if run.shell is not None or IS_WINDOWS:
            return _exit_code(run_command(words, env=environment).returncode)
        sys.stdout.flush()
        with ExitStack() as on_failure:
            for number in IGNORED_BY_PYTHON:
                previous = signal.signal(number, signal.SIG_DFL)
                on_failure.callback(signal.signal, number, previous)
            os.execvpe(words[0], list(words), environment)  # noqa: S606 - runs the command without a shell
    except OSError as error:
        return _not_run(run, words[0], error)


def _mark_period(run: Invocation, client: Client, name: str, ttl_s: float, owner: str | None) -> Holding:
    """Take the lock as a period's mark, after any plain holder. Raises Conflict if the period has a mark."""
    acquire = partial(client.lock.acquire, name, ttl_s=ttl_s, owner=owner, marks_period=True)
    with suppress(Conflict):
        return acquire(wait_s=0)
    run.is_served = True
    with suppress(NotFound):
        held = client.lock.show(name)
        if not held.marks_period:
            run.output.say(f"waiting: lock {name!r} is held by {held.owner!r} with token {held.token}")
    return acquire()


def _exit_code(code: int) -> int:
    """Convert a subprocess return code to a shell's: 128 + N if signal N killed the process."""
    return code if code >= 0 else 128 - code


def _not_run(run: Invocation, program: str, error: OSError) -> int:
    """Report that a program could not be started, and return the shell's exit code for that."""
    run.report(RaftosError(f"{program!r} cannot be run: {error.strerror or error}"))
    return NOT_FOUND if isinstance(error, FileNotFoundError) else NOT_EXECUTABLE


async def _run(held: AsyncLock, words: Sequence[str], run: Invocation, ttl_s: float) -> int:
    """Run a command under a held lock, and return the exit code. It is stopped if the lock is lost."""
    variables = {"RAFTOS_LOCK_NAME": held.name, "RAFTOS_LOCK_TOKEN": str(held.token)}
    tree = ProcessTree()
    with Watcher(ttl_s) as watcher, tree.adopting(), _Signals(tree) as signals:
        try:
            command = await asyncio.create_subprocess_exec(
                *words, env=os.environ | variables | watcher.variables
            )
        except OSError as error:
            return _not_run(run, words[0], error)
        tree.track(command.pid)
        watcher.follow(tree)
        signals.forward_to(command)
        reason = await _wait_for_exit_or_loss(command, held)
        is_normal = reason is None and not signals.was_terminated and await command.wait() >= 0
        if not is_normal and (survivors := await asyncio.to_thread(tree.stop)):
            raise Conflict(
                f"{reason or 'the command was terminated'}, but these processes cannot be stopped and "
                f"continue without the lock: {', '.join(map(str, survivors))}"
            )
        code = await command.wait()
    if reason is None:
        return _exit_code(code)
    run.report(Conflict(f"{reason}: another client may hold it; the command has stopped"))
    return FAILED


async def _wait_for_exit_or_loss(command: Process, held: AsyncLock) -> str | None:
    """Wait until the command exits or the lock is lost. Return the reason for the loss, or None."""
    ended = asyncio.create_task(command.wait())
    lost = asyncio.create_task(held.until_lost())
    await asyncio.wait({ended, lost}, return_when=asyncio.FIRST_COMPLETED)
    if not held.lost:
        lost.cancel()
        return None
    # Report a lost lock even if the command has exited too, because it ran unprotected. Waiting for the
    # `lost` task takes only a moment.
    ended.cancel()
    return await lost


class _Signals:
    """Forwards signals to the command, including those that arrive while it is starting.

    Otherwise they would terminate this process and leave the command running without its lock.
    """

    def __init__(self, tree: ProcessTree) -> None:
        self.was_terminated = False
        self._tree = tree
        self._command: Process | None = None
        self._early: list[signal.Signals] = []
        self._handlers = ExitStack()

    def __enter__(self) -> Self:
        loop = asyncio.get_running_loop()
        for number in FORWARDED:
            if IS_WINDOWS:  # Do not forward it: the Windows console also sends it to the child command.
                previous = signal.signal(number, lambda *_: self._note_termination())
                self._handlers.callback(signal.signal, number, previous)
            else:
                loop.add_signal_handler(number, self._on_signal, number)
                self._handlers.callback(loop.remove_signal_handler, number)
        return self

    def __exit__(self, *_: object) -> None:
        self._handlers.close()

    def forward_to(self, command: Process) -> None:
        """Start forwarding signals to the command, beginning with those that arrived earlier."""
        self._command = command
        if sys.platform == "linux":
            loop = asyncio.get_running_loop()
            loop.add_signal_handler(signal.SIGCHLD, self._tree.reap)
            self._handlers.callback(loop.remove_signal_handler, signal.SIGCHLD)
            self._tree.reap()
        for number in self._early:
            self._on_signal(number)

    def _note_termination(self) -> None:
        """Record that a termination signal arrived, and find the command's descendants."""
        self.was_terminated = True
        self._tree.scan()  # Except on Linux, the children cannot be found once the command has exited.

    def _on_signal(self, number: signal.Signals) -> None:
        """Forward a signal to the command, unless the terminal has sent it there too."""
        if number in TERMINATING:
            self._note_termination()
        if self._command is None:
            self._early.append(number)
        elif number not in FROM_TERMINAL or not _is_foreground():
            with suppress(ProcessLookupError):
                self._command.send_signal(number)


def _is_foreground() -> bool:
    """Whether this process is in the terminal's foreground group, whose signals also reach the command."""
    if sys.platform == "win32":
        return True
    try:
        terminal = os.open("/dev/tty", os.O_RDONLY | os.O_NOCTTY)
    except OSError:
        return False
    try:
        return os.tcgetpgrp(terminal) == os.getpgrp()
    finally:
        os.close(terminal)
