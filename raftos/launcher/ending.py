"""Decides whether a job's last checkpoint is stored, from how the job ended and when the directory changed.

| the program                                 | the directory is stored                             |
|---------------------------------------------|-----------------------------------------------------|
| exits, whatever becomes of its helpers      | always                                              |
| dies of the stop signal                     | unless it changed within `SETTLE_S` of that signal  |
| dies of another signal, as at a timeout     | unless it changed in the last `REST_S`              |

The program is the main process. If that only wraps it, as a shell does, it is a process that handles the
stop signal.
"""

from __future__ import annotations

import signal
import time
from contextlib import suppress
from pathlib import Path

from raftos.launcher.files import listing_of

SETTLE_S = 0.5
"""A file that changes in place within this time is still being written."""
REST_S = 2.0
"""Longer, because a program that is about to be killed for its time or memory may write slowly."""
CRASH_CODES = {128 + number for number in (signal.SIGKILL, signal.SIGSEGV, signal.SIGBUS, signal.SIGABRT)}
"""How a shell reports that its last command was killed. 143 is missing, because handlers exit with it too."""


class Ending:
    """How the processes that share a checkpoint directory have ended."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._stop_signal = 0
        self._stopped_s = 0.0
        self._handlers: set[int] = set()
        self._is_main_a_shell = False
        self._has_died_of_stop = False
        self._is_settled = False
        # When the directory had last changed, as seen at each of these events.
        self._change_at_stop_s = 0.0
        self._change_at_exit_s: float | None = None
        self._change_at_kill_s: float | None = None
        self.has_begun = False
        """Whether a process may have died, so that a file at rest is no longer known to be whole."""

    def note_stop(self, number: int, handlers: set[int], *, is_main_a_shell: bool) -> None:
        """Record that the stop signal is about to be sent, and which processes handle it."""
        self._stop_signal = number
        self._handlers = handlers
        self._is_main_a_shell = is_main_a_shell
        self._change_at_stop_s = self._last_change_s()
        self._stopped_s = time.time()

    def note_exit(self, pid: int, code: int, *, is_main: bool) -> None:
        """Record the end of a process. `code` is negative for a signal."""
        self.has_begun = True
        is_program = is_main or pid in self._handlers
        if code < 0 and -code == self._stop_signal:
            self._handlers.discard(pid)
            self._has_died_of_stop |= is_main
        elif code < 0 or code in CRASH_CODES:
            # Under a dying shell, a helper's death can arrive before its handler's exit, or without it.
            is_helper = code < 0 and self._is_main_a_shell and bool(self._handlers)
            if is_program or (self._change_at_exit_s is None and not is_helper):
                self._note_kill()
        elif is_program:
            self._is_settled |= is_main and not self._is_main_a_shell
            self._change_at_exit_s = self._last_change_s()
            if is_main or self._change_at_exit_s != self._change_at_kill_s:
                self._change_at_kill_s = None

    def note_memory_kill(self) -> None:
        """Record that the job has exceeded its memory limit, which overrides any exit."""
        self._is_settled = False
        self._change_at_exit_s = None
        self._note_kill()

    def doubt(self) -> str:
        """Return why the checkpoint may be half written, or nothing if it is to be stored."""
        if self._is_settled:
            return ""
        if self._change_at_kill_s is not None:
            return "the job was killed while the directory was changing; see --stop-timeout and --memory"
        if self._has_died_of_stop and self._was_cut_by_stop():
            return "the stop signal killed the job while the directory was changing; handle it, and exit"
        return ""

    def _note_kill(self) -> None:
        change_s = self._last_change_s()
        if time.time() - change_s < REST_S and change_s != self._change_at_exit_s:
            self._change_at_kill_s = change_s

    def _was_cut_by_stop(self) -> bool:
        change_s = self._last_change_s()
        # A dying shell may still collect its child's status, so a handler counts unless it was seen to die.
        if self._handlers and (self._is_main_a_shell or change_s != self._change_at_stop_s):
            return False
        was_changing = self._stopped_s - self._change_at_stop_s < SETTLE_S
        return was_changing and change_s - self._stopped_s < SETTLE_S

    def _last_change_s(self) -> float:
        """Return the newest modification time. A directory's own shows renames and deletions."""
        times_s = [0.0]
        for name in ("", *listing_of(self._directory)):
            with suppress(OSError):
                times_s.append((self._directory / name).lstat().st_mtime)
        latest_s = time.time() + SETTLE_S  # A restored file may be from a node whose clock is ahead.
        return max(each for each in times_s if each < latest_s)
