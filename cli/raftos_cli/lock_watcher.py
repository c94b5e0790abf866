"""Stops the command of `lock acquire` if the CLI is killed, so that it does not outlive the lock.

The watcher is a shell that reads the ids of the CLI's children from a pipe. It starts Python only if that
pipe closes. Processes that were started or orphaned since the last report are found by MARK_VARIABLE.
"""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from typing import Self

import psutil

from raftos.client.process_tree import GRACE_S, ProcessTree
from raftos.common.portable import IS_WINDOWS

MARK_VARIABLE = "RAFTOS_LOCK_RUN"
REPORT_S = 1.0
GRACE_PER_TTL = 0.25
"""Two thirds of a renewed lease are left, and the watcher needs some of that time to start."""
_SCRIPT = 'pids=; while read -r line; do pids=$line; done; exec "$@" $pids'


class Watcher:
    """Watches this process during a block, except on Windows. The command must get `variables`."""

    def __init__(self, ttl_s: float) -> None:
        self.variables = {MARK_VARIABLE: os.urandom(16).hex()}
        self._grace_s = min(GRACE_S, ttl_s * GRACE_PER_TTL)
        self._shell: subprocess.Popen[bytes] | None = None
        self._next_report: asyncio.TimerHandle | None = None

    def __enter__(self) -> Self:
        """Start the shell that stops the lock's command if this process is killed."""
        stop = [sys.executable, "-P", "-m", __name__, self.variables[MARK_VARIABLE], str(self._grace_s)]
        if not IS_WINDOWS:
            with suppress(FileNotFoundError):  # An image without a shell; its processes end with it.
                self._shell = subprocess.Popen(
                    ["/bin/sh", "-c", _SCRIPT, "lock-watcher", *stop],
                    bufsize=0,
                    stdin=subprocess.PIPE,
                    stdout=subprocess.DEVNULL,
                    start_new_session=True,
                )
        return self

    def __exit__(self, *_: object) -> None:
        if self._next_report:
            self._next_report.cancel()
        if self._shell:
            with self._shell:
                self._shell.kill()

    def follow(self, tree: ProcessTree, reported: str = "") -> None:
        """Report the roots of the tree, now and whenever they have changed."""
        if self._shell is None or self._shell.stdin is None:
            return
        roots = " ".join(map(str, tree.roots()))
        if roots != reported:
            with suppress(BrokenPipeError):
                self._shell.stdin.write(f"{roots}\n".encode())
        self._next_report = asyncio.get_running_loop().call_later(REPORT_S, self.follow, tree, roots)


def _marked(mark: str) -> Iterator[int]:
    """Yield the pids of the processes that have this mark in their environment."""
    for process in psutil.process_iter():
        with suppress(psutil.Error, OSError):
            if process.environ().get(MARK_VARIABLE) == mark:
                yield process.pid


def _stop(mark: str, grace_s: float, roots: list[int]) -> None:
    """Stop the command's processes after the CLI was killed, and report any survivors."""
    tree = ProcessTree()
    tree.include([*roots, *_marked(mark)])
    tree.stop(grace_s)
    tree.include(_marked(mark))  # Those that a process started as it exited.
    survivors = ", ".join(map(str, tree.stop(0)))
    outcome = (
        f"these processes continue without the lock: {survivors}" if survivors else "its command has stopped"
    )
    sys.stderr.write(f"error: `raftos lock acquire` was killed; {outcome}\n")


if __name__ == "__main__":
    _stop(sys.argv[1], float(sys.argv[2]), [int(each) for each in sys.argv[3:]])
