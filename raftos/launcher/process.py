"""Runs a job's program, passes signals on to it, and optionally copies its stdout and stderr to files.

After the stop signal, the program has ended only when all its processes have: a shell dies immediately, while
its child still saves a checkpoint. The supervisor bounds that wait.
"""

from __future__ import annotations

import os
import select
import signal
import subprocess
import sys
import time
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import IO

from raftos.launcher import descendants, layout, memory
from raftos.launcher.ending import Ending

POLL_S = 0.2
DRAIN_S = 1.0
"""How long background processes may keep the pipes open after the program has exited."""
FORWARDED = (signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2)


def run_program(argv: list[str], directory: Path, logs: Path | None, ending: Ending) -> tuple[int, bool]:
    """Return the exit code, or the negative number of the fatal signal, and whether the stop signal came."""
    stop_signal, is_main_only = map(
        int, os.environ.pop(layout.STOP_VARIABLE, f"{signal.SIGTERM:d} 0").split()
    )
    signals = _signal_pipe(stop_signal, signal.SIGCHLD, *FORWARDED)
    if layout.CONTAINER_VARIABLE not in os.environ:  # What podman leaves behind is its own cleanup.
        descendants.adopt_orphans()
    pipe = subprocess.PIPE if logs else None
    try:
        process = subprocess.Popen(argv, cwd=directory, stdout=pipe, stderr=pipe)
    except OSError as error:
        sys.stderr.write(f"cannot run {argv[0]} on this node: {error.strerror}\n")
        return 127 if isinstance(error, FileNotFoundError) else 126, False
    program = _Program(process, ending, signals, stop_signal, is_main_only=bool(is_main_only))
    with process, _Output(process, logs) as output:
        while not program.has_ended():
            output.copy(POLL_S if program.is_stopped else None, signals)
        code = process.returncode
        if memory.has_exceeded_limit():
            ending.note_memory_kill()
            code = code or -signal.SIGKILL
        output.drain()
    return code, program.is_stopped


def _signal_pipe(*numbers: int) -> int:
    """Return a descriptor that yields one byte for each of these signals."""
    reading, writing = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
    signal.set_wakeup_fd(writing, warn_on_full_buffer=False)
    for number in numbers:
        signal.signal(number, lambda *_: None)
    return reading


class _Program:
    def __init__(
        self,
        main: subprocess.Popen[bytes],
        ending: Ending,
        signals: int,
        stop_signal: int,
        *,
        is_main_only: bool,
    ) -> None:
        self._main = main
        self._ending = ending
        self._signals = signals
        self._stop_signal = stop_signal
        self._is_main_only = is_main_only
        self._signalled: set[int] = set()
        self.is_stopped = False

    def has_ended(self) -> bool:
        """Handle the signals and exits since the last call."""
        has_children = self._reap()
        if self._main.returncode is None:
            return False
        if self.is_stopped and has_children:
            self._stop_orphans()
            return False
        return True

    def _reap(self) -> bool:
        """Returns whether a child is left."""
        with suppress(ChildProcessError):
            while True:
                pid, status = os.waitpid(-1, os.WNOHANG)
                code = os.waitstatus_to_exitcode(status)
                is_main = pid == self._main.pid and self._main.returncode is None
                if is_main:
                    self._main.returncode = code
                had_signals = self._handle_signals()  # The stop signal may be the cause of this exit.
                if not (pid or had_signals):
                    return True
                if pid and (is_main or self.is_stopped):
                    self._ending.note_exit(pid, code, is_main=is_main)
        return False

    def _handle_signals(self) -> bool:
        """Returns whether there were any, in which case another child may have exited."""
        with suppress(BlockingIOError):
            for number in os.read(self._signals, 1 << 16):
                if number == self._stop_signal:
                    self._stop()
                elif number in FORWARDED and self._main.returncode is None:
                    descendants.send([self._main.pid], number)
            return True
        return False

    def _stop(self) -> None:
        marker = Path(os.environ["RAFTOS_RESULT"]).with_name(layout.RELAY_MARKER)
        if not self.is_stopped:
            is_shell = descendants.is_shell(self._main.pid)
            self._ending.note_stop(self._stop_signal, descendants.find(), is_main_a_shell=is_shell)
        if self._is_main_only:
            if self._main.returncode is None:
                self._send([self._main.pid])
        elif marker.exists() and not self.is_stopped:
            self._send([-os.getpgrp()])
        self.is_stopped = True

    def _is_target(self, process: descendants.Descendant) -> bool:
        return process.pid == self._main.pid if self._is_main_only else process.group == os.getpgrp()

    def _stop_orphans(self) -> None:
        """A process that was no target gets the signal once its parent has exited."""
        orphans = {
            each.pid
            for each in descendants.find()
            if each.parent == os.getpid() and not self._is_target(each)
        }
        self._send(list(orphans - self._signalled))

    def _send(self, pids: list[int]) -> None:
        """Send the stop signal as the supervisor does for a plain task."""
        self._signalled.update(pids)
        descendants.send(pids, self._stop_signal)
        descendants.send(pids, signal.SIGCONT)


class _Output(ExitStack):
    """Copies the program's pipes, if it has any, to the launcher's own streams and to files in `logs`."""

    def __init__(self, process: subprocess.Popen[bytes], logs: Path | None) -> None:
        super().__init__()
        self._sinks: dict[int, tuple[IO[bytes], ...]] = {}
        if logs:
            for name in ("stdout", "stderr"):
                file = self.enter_context((logs / name).open("wb"))
                self._sinks[getattr(process, name).fileno()] = (getattr(sys, name).buffer, file)

    def copy(self, timeout_s: float | None, *others: int) -> None:
        """Wait until a pipe or one of `others` is readable, and copy what has arrived."""
        readable = select.select([*self._sinks, *others], [], [], timeout_s)[0]
        for source in self._sinks.keys() & readable:
            block = os.read(source, 1 << 20)
            for sink in self._sinks[source]:
                sink.write(block)
                sink.flush()
            if not block:
                del self._sinks[source]

    def drain(self) -> None:
        deadline = time.monotonic() + DRAIN_S
        is_last_round = False
        while self._sinks and not is_last_round:
            is_last_round = time.monotonic() > deadline
            self.copy(POLL_S)
