"""The guard: enforces the leases that the supervisor misses because it is stopped or waits for its disk.

The supervisor publishes its deadlines in shared memory. The daemon sends each renewal to the guard too, as a
datagram, so that a renewal never waits for the supervisor. The guard touches no disk.
"""

from __future__ import annotations

import json
import mmap
import os
import signal
import socket
from contextlib import suppress

from raftos.agent.supervisor import procfs
from raftos.agent.supervisor.freezer import freeze_cgroup, kill_stopped
from raftos.agent.supervisor.record import encode
from raftos.agent.supervisor.run import NEVER_S, Deadline, boot_s

GUARD_SOCKET = "guard.socket"
WATCH_S = 0.05
"""The interval between checks while a deadline is near or has passed."""
IDLE_S = 0.25
"""The interval between checks otherwise."""
LATE_S = 0.15
"""How long after a lease expires the guard acts, if the supervisor has not."""
MAX_STALL_S = 30.0
"""How far renewals can postpone a deadline without the supervisor, which may never continue."""
SLOT_BYTES = 8 * 1024 * 1024
"""The space for the encoded deadlines. Only the pages that are written use memory."""
DATAGRAM_BYTES = 256 * 1024


class Deadlines:
    """The deadline of each command, in memory that is shared across a fork.

    The writer can be stopped at any instruction, so it fills the unused one of two slots and then switches.
    """

    def __init__(self) -> None:
        self._slots = [mmap.mmap(-1, SLOT_BYTES) for _ in range(2)]
        self._version = _shared_integers()
        """Its first item counts the updates, and its parity selects the current slot."""
        self._sizes = _shared_integers()
        self._published: dict[str, Deadline] | None = None
        self.publish({})

    def publish(self, deadlines: dict[str, Deadline]) -> None:
        """Write the deadlines to shared memory for the guard, if they have changed."""
        if deadlines == self._published:
            return
        self._published = deadlines
        slot = (self._version[0] + 1) % 2
        encoded = encode(deadlines).encode()
        self._slots[slot][: len(encoded)] = encoded
        self._sizes[slot] = len(encoded)
        self._version[0] += 1

    def read(self) -> dict[str, Deadline]:
        """Return the latest deadlines, retrying if the writer switches slots meanwhile."""
        while True:
            version = self._version[0]
            slot = version % 2
            encoded = self._slots[slot][: self._sizes[slot]]
            # A CPU that reorders stores can show the version before the slot.
            with suppress(ValueError):
                if version == self._version[0]:
                    return dict(json.loads(encoded))


def _shared_integers() -> memoryview:
    """Allocate two 64-bit integers that are shared across a fork."""
    return memoryview(mmap.mmap(-1, 16)).cast("q")


def enforce(deadlines: dict[str, Deadline], renewals: dict[str, float], now_s: float) -> bool:
    """Freeze the overdue commands that may pause. Returns False if another one is overdue."""
    for run, (until_s, max_pause_s, cgroup) in deadlines.items():
        renewed_s = min(renewals.get(run, 0.0), until_s + MAX_STALL_S)
        due_s = max(until_s, renewed_s) + LATE_S
        if now_s <= due_s:
            continue
        if now_s > due_s + max_pause_s or not freeze_cgroup(cgroup):
            return False
    return True


def guard(supervisor_pid: int, shared: Deadlines, inbox: socket.socket) -> None:
    """Wait until the supervisor exits or misses a deadline, then kill all descendants."""

    def forward_sigterm(*_: object) -> None:
        with suppress(ProcessLookupError):  # It has exited, and its descendants must still be killed.
            os.kill(supervisor_pid, signal.SIGTERM)

    signal.signal(signal.SIGTERM, forward_sigterm)
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGCHLD})
    renewals = b"{}"
    while os.waitpid(supervisor_pid, os.WNOHANG)[0] == 0:
        now_s = boot_s()
        deadlines = shared.read()
        with suppress(BlockingIOError):
            while True:  # Each datagram names every lease.
                renewals = inbox.recv(DATAGRAM_BYTES, socket.MSG_DONTWAIT)
        earliest_s = min((until_s for until_s, _, _ in deadlines.values()), default=NEVER_S)
        left_s = earliest_s - now_s
        if left_s < 0 and not enforce(deadlines, json.loads(renewals), now_s):
            os.kill(supervisor_pid, signal.SIGKILL)
            break
        signal.sigtimedwait({signal.SIGCHLD}, WATCH_S if left_s < IDLE_S else IDLE_S)
    _kill_descendants()


def _kill_descendants() -> None:
    """Kill and reap this process's descendants, until it has no child left."""
    with suppress(ChildProcessError):
        while True:
            pids = procfs.with_descendants(procfs.children(os.getpid()))
            kill_stopped(pids)
            for pid in pids:  # Parents go first, because a shell would otherwise run its next command.
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
            os.waitpid(-1, 0)
