"""Stops a local command together with its descendants.

The command stays in the caller's process group, so that it can use the terminal. Its descendants are
therefore found by their parents.
"""

from __future__ import annotations

import ctypes
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

import psutil

from raftos.common.portable import available_signals

GRACE_S = 5.0
POLL_S = 0.05
PR_SET_CHILD_SUBREAPER = 36


class ProcessTree:
    """A command and its descendants. One whose parent has exited is known only from `scan` or `adopting`."""

    def __init__(self) -> None:
        self._pid = 0
        self._known: list[psutil.Process] = []
        self._unrelated: set[psutil.Process] | None = None

    def track(self, pid: int) -> None:
        """Name the command, which the caller has started and will wait for."""
        self._pid = pid
        self.include([pid])

    def include(self, pids: Iterable[int]) -> None:
        """Add processes to the tree, ignoring those that have exited."""
        for pid in pids:
            with suppress(psutil.Error):
                self._known.append(psutil.Process(pid))

    def roots(self) -> list[int]:
        """Return the ids of the command and of the adopted processes."""
        return [self._pid, *(each.pid for each in self._orphans())]

    @contextmanager
    def adopting(self) -> Iterator[None]:
        """On Linux, become the parent of orphans. Start only the command, and call `reap` on SIGCHLD."""
        if sys.platform == "linux":
            self._unrelated = set(psutil.Process().children(recursive=True))
            ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1)
        try:
            yield
        finally:
            if sys.platform == "linux":
                ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 0)
            # An orphan stays a child of this process, which may be an interactive shell.
            for daemon in self._orphans():
                threading.Thread(target=daemon.wait, daemon=True).start()

    def _orphans(self) -> list[psutil.Process]:
        """Return the processes that this one has adopted."""
        if self._unrelated is None:
            return []
        return [
            each
            for each in psutil.Process().children()
            if each not in self._unrelated and each.pid != self._pid
        ]

    def reap(self) -> None:
        """Remove the adopted processes that have exited, which would otherwise appear to be running."""
        for orphan in self._orphans():
            with suppress(psutil.Error):
                orphan.wait(0)

    def scan(self) -> list[psutil.Process]:
        """Return the running processes. Parents come first, so a script cannot continue after its child."""
        found: dict[psutil.Process, None] = {}
        # List orphans last: the children of a process that exits during the scan become orphans.
        for roots in (self._known.copy, self._orphans):
            for root in roots():
                with suppress(psutil.Error):
                    if root not in found and _is_alive(root):
                        found |= dict.fromkeys([root, *filter(_is_alive, root.children(recursive=True))])
        self._known = list(found)
        return list(found)

    def stop(self, grace_s: float = GRACE_S) -> list[int]:
        """Send SIGTERM, and SIGKILL after `grace_s`. Return the ids of the processes that survived both."""
        for process in self.scan():
            with suppress(psutil.Error):
                process.terminate()
        kill_at_s = time.monotonic() + grace_s
        while (running := self.scan()) and time.monotonic() < kill_at_s + GRACE_S:
            for process in running if time.monotonic() >= kill_at_s else ():
                with suppress(psutil.Error):
                    process.kill()
            time.sleep(POLL_S)
        return [process.pid for process in running]


def _is_alive(process: psutil.Process) -> bool:
    with suppress(psutil.NoSuchProcess):
        return process.is_running() and process.status() != psutil.STATUS_ZOMBIE
    return False


@contextmanager
def _deferring_signals() -> Iterator[None]:
    """Run the handlers of terminating signals after the block. Children would inherit a signal mask."""
    received: list[int] = []
    is_main = threading.current_thread() is threading.main_thread()
    numbers = available_signals("SIGINT", "SIGTERM", "SIGHUP", "SIGQUIT") if is_main else ()
    try:
        with ExitStack() as handlers:
            for number in numbers:
                handler = signal.getsignal(number)
                if callable(handler):
                    handlers.callback(signal.signal, number, handler)
                    signal.signal(number, lambda sent, _: received.append(sent))
            yield
    finally:
        for sent in received:
            signal.raise_signal(sent)


def run_command(
    words: Sequence[str | Path], *, timeout_s: float | None = None, **options: Any
) -> subprocess.CompletedProcess[Any]:
    """Like `subprocess.run`, but a timeout or an interruption also stops the command's descendants."""
    tree = ProcessTree()
    with ExitStack() as starting:
        starting.enter_context(_deferring_signals())
        process = subprocess.Popen(words, **options)
        tree.track(process.pid)
        deferred = starting.pop_all()
    with process:
        try:
            deferred.close()
            stdout, stderr = process.communicate(timeout=timeout_s)
        except BaseException:
            tree.stop()
            process.poll()
            raise
    return subprocess.CompletedProcess(words, process.returncode, stdout, stderr)
