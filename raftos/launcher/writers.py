"""Decides whether a job's processes left a whole checkpoint, from how they ended.

| how a process ended                  | the checkpoint is whole                                            |
|--------------------------------------|--------------------------------------------------------------------|
| it exited                            | yes                                                                |
| by the stop signal, with a file open | only if another process has written that file since                |
| by the stop signal, as a shell does  | if it was at rest before the signal, or a handler has saved since  |
| by any other signal                  | only if it is as a process that exited after the stop has left it  |
"""

from __future__ import annotations

import signal
import time
from collections.abc import Sequence
from pathlib import Path

from raftos.launcher import descendants
from raftos.launcher.files import Listing, listing_of

SETTLE_S = 0.5
"""A file that changes in place within this time is still being written."""
SHELL_SIGNAL_BASE = 128
"""A shell exits with this plus N after signal N has killed its last command."""
CRASHES = (signal.SIGKILL, signal.SIGSEGV, signal.SIGBUS, signal.SIGABRT)


class Writers:
    """The processes that may write to one checkpoint directory."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._stop_signal: int | None = None
        self._at_stop: Listing = {}
        self._was_busy_at_stop = False
        self._is_stop_exact = False
        self._cut: Listing = {}
        """The files that were open when the stop signal killed their writer."""
        self._at_last_exit: Listing | None = None
        self._has_died_of_stop = False
        self._has_handled_stop = False
        self._has_crashed = False
        self.are_ending = False
        """Whether a process may have died, so that a file at rest is no longer known to be whole."""

    def note_stop(self, number: int, *, is_exact: bool) -> None:
        """`is_exact` says that the processes are frozen, and have not received the signal yet."""
        self._stop_signal = number
        self._is_stop_exact = is_exact
        self._at_stop = listing_of(self._directory)
        newest_ns = max((each[1] for each in self._at_stop.values() if each), default=0)
        self._was_busy_at_stop = time.time() < newest_ns / 1e9 + SETTLE_S or self._has_open_files()

    def note_recipients(self, pids: Sequence[int], number: int) -> None:
        """These frozen processes are about to receive the stop signal."""
        dying = [pid for pid in pids if descendants.dies_of(pid, number)]
        if names := descendants.files_being_written(dying, self._directory):
            self.are_ending = True
            self._cut |= {name: stat for name, stat in listing_of(self._directory).items() if name in names}

    def note_exit(self, code: int, *, is_main: bool) -> None:
        """`code` is negative for a signal."""
        self.are_ending = True
        number = -code if code < 0 else code - SHELL_SIGNAL_BASE
        if number == self._stop_signal:
            self._has_died_of_stop = True
        elif code < 0 or number in CRASHES:
            self._has_crashed = True
        elif self._stop_signal is not None and not self._has_crashed:
            self._has_handled_stop |= is_main or not self._is_stop_exact
            if not self._has_open_files():
                self._at_last_exit = listing_of(self._directory)

    def doubt(self) -> str:
        """Why the checkpoint may be half written; empty if it is whole."""
        listing = listing_of(self._directory)
        if cut := [name for name, stat in self._cut.items() if listing.get(name) == stat]:
            return f"the stop signal killed a process that was writing {cut[0]!r}"
        if self._has_crashed and listing != self._at_last_exit:
            return "a process was killed, and may have been writing it; see --stop-timeout and --memory"
        has_saved = self._has_handled_stop or listing != self._at_stop
        if self._has_died_of_stop and self._was_busy_at_stop and not has_saved:
            return "the stop signal killed the script while it was writing; handle that signal"
        return ""

    def _has_open_files(self) -> bool:
        return bool(
            descendants.files_being_written((each.pid for each in descendants.find()), self._directory)
        )
