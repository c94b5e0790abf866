"""`python -m tests.nightly_guard PARENT COMMAND...`: runs a command, and leaves none of its processes behind.

SIGTERM, or the death of PARENT, interrupts the command, so that its fixtures can stop their daemons.
The guard adopts every orphan, and kills those that are left at the end. It exits as the command did.
"""

from __future__ import annotations

import ctypes
import os
import signal
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path

PR_SET_PDEATHSIG = 1
PR_SET_CHILD_SUBREAPER = 36
TEARDOWN_S = 60
KILL_S = 30
"""A process that waits for a dead mount may never exit."""


def main(parent: int, command: list[str]) -> int:
    libc = ctypes.CDLL(None)
    libc.prctl(PR_SET_CHILD_SUBREAPER, 1)
    libc.prctl(PR_SET_PDEATHSIG, signal.SIGTERM)
    if os.getppid() != parent:
        return 1
    for number in (signal.SIGHUP, signal.SIGINT):  # `nohup` and background jobs ignore them.
        signal.signal(number, signal.SIG_DFL)
    process = subprocess.Popen(command, process_group=0)

    def interrupt(*_: object) -> None:
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        signal.alarm(TEARDOWN_S)
        with suppress(ProcessLookupError):
            os.kill(process.pid, signal.SIGINT)

    signal.signal(signal.SIGALRM, lambda *_: kill_children())
    signal.signal(signal.SIGTERM, interrupt)
    while True:
        pid, status = os.wait()
        if pid == process.pid:
            break
    end_orphans()
    code = os.waitstatus_to_exitcode(status)
    return code if code >= 0 else 128 - code


def kill_children() -> None:
    for pid in Path(f"/proc/self/task/{os.getpid()}/children").read_text().split():
        with suppress(ProcessLookupError):
            os.kill(int(pid), signal.SIGKILL)


def end_orphans() -> None:
    """Kill the guard's children, and then theirs, which it inherits."""
    deadline_s = time.monotonic() + KILL_S
    with suppress(ChildProcessError):
        while time.monotonic() < deadline_s:
            kill_children()
            if os.waitpid(-1, os.WNOHANG)[0] == 0:
                time.sleep(0.01)


if __name__ == "__main__":
    os._exit(main(int(sys.argv[1]), sys.argv[2:]))
