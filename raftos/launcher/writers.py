"""Decides whether a job's processes left a whole checkpoint, from how they ended.

| how a process ended                  | the checkpoint is whole                                            |
|--------------------------------------|--------------------------------------------------------------------|
| it exited                            | yes                                                                |
| by the stop signal, with a file open | only if another process has written that file since                |
| by the stop signal, with a log open  | also if a handler has saved since                                  |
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
        self._cut_data: set[str] = set()
        """Those of them that are not logs."""
        self._behind: dict[int, set[str]] = {}
        """By recipient: the files that it cuts if it passes the signal on, as `timeout` does."""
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
        recipients = {pid: pid for pid in pids}
        for process in descendants.find():
            if not (recipient := recipients.get(process.pid) or recipients.get(process.parent)):
                continue
            recipients[process.pid] = recipient
            if not descendants.dies_of(process.pid, number):
                continue
            names = descendants.files_being_written([process.pid], self._directory)
            data = names - descendants.logs_of(process, self._directory)
            if recipient == process.pid:
                self._note_cut(names, data)
            else:
                self._behind.setdefault(recipient, set()).update(data)

    def _note_cut(self, names: set[str], data: set[str]) -> None:
        if names:
            self._cut_data |= data
            self.are_ending = True
            self._cut |= {name: stat for name, stat in listing_of(self._directory).items() if name in names}

    def note_exit(self, pid: int, code: int, *, is_main: bool) -> None:
        """`code` is negative for a signal."""
        self.are_ending = True
        number = -code if code < 0 else code - SHELL_SIGNAL_BASE
        if number == self._stop_signal:
            self._has_died_of_stop = True
            if code < 0:
                names = self._behind.pop(pid, set())
                self._note_cut(names, names)
            else:  # Handlers use this exit code too.
                self._note_orderly_exit(is_main=is_main)
        elif code < 0 or number in CRASHES:
            self._has_crashed = True
        elif self._stop_signal is not None:
            self._has_handled_stop |= is_main or not self._is_stop_exact
            self._note_orderly_exit(is_main=is_main)

    def _note_orderly_exit(self, *, is_main: bool) -> None:
        """After a kill, only the main process counts: its handler may have killed its own helpers."""
        if (is_main or not self._has_crashed) and not self._has_open_files():
            self._at_last_exit = listing_of(self._directory)

    def doubt(self) -> str:
        """Why the checkpoint may be half written; empty if it is whole."""
        listing = listing_of(self._directory)
        cut = [name for name, stat in self._cut.items() if listing.get(name) == stat]
        if any(stat != self._at_stop.get(name) for name, stat in listing.items() if name not in self._cut):
            cut = [name for name in cut if name in self._cut_data]
        if cut:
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
