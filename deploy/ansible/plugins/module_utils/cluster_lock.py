"""The lock in the cluster that lets only one run at a time stop a member.

A run holds it by its token, across steps and reboots. Losing it aborts nothing: by then the member is down,
which the next holder's health check sees.
"""

import json
import math
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any

from .client import EXIT_CONFLICT, EXIT_UNAVAILABLE, call
from .model import Failure, Json, then
from .system import Pending, Waiting, wait_for

NAME = "raftos-ansible"
LEASE_S = 120
"""Twice a member's stop timeout."""
MAX_LEASE_S = 31 * 86_400
RENEWAL_S = 20
RETRY_S = 5


@dataclass
class Grant:
    """The permission to stop a member. It has no token if the cluster rejects writes, as with a full disk."""

    lock_token: int | None = None
    warnings: list[str] = field(default_factory=list)

    def then(self, action: str, **arguments: Any) -> Json:
        """Return the reply of a step whose next action releases the lock."""
        return then(action, lock_token=self.lock_token, **arguments) | {"warnings": self.warnings}


def acquire(
    timeout_s: float,
    goal: str = "a leader",
    probe: Callable[[], Pending | None] = lambda: None,
    lease_s: int = LEASE_S,
) -> Grant:
    """Return once `probe` passes under the lock. Raises Waiting while another run holds it."""
    grant = Grant()
    command = ("lock", "acquire", NAME, f"--ttl={min(lease_s, MAX_LEASE_S)}s", "--wait=0")

    def try_lock() -> Pending | None:
        # A run that has to wait leaves the lock free, for a run that repairs the cause.
        if pending := probe():
            _yield_to_holder()
            return pending
        done = call(*command, check=False)
        report = done.stderr.strip()
        if done.returncode:
            _yield_to_holder()
            if done.returncode in {EXIT_CONFLICT, EXIT_UNAVAILABLE}:
                return Pending(report)
            grant.warnings.append(f"continuing without the lock {NAME}, so start no other run: {report}")
            return None
        grant.lock_token = json.loads(done.stdout)["token"]
        if pending := probe():
            release(grant.lock_token)
            grant.lock_token = None
        return pending

    try:
        wait_for(goal, try_lock, timeout_s)
    except Failure:
        release(grant.lock_token)
        raise
    return grant


def _yield_to_holder() -> None:
    """Raise Waiting if the lock is held, which also frees this host and starts the timeout again."""
    done = call("lock", "show", NAME, check=False)
    if not done.returncode:
        time.sleep(RETRY_S)
        raise Waiting(f"the lock {NAME}", f"another run holds it, as {json.loads(done.stdout)['owner']}")


def release(token: int | None) -> None:
    if token:
        call("lock", "release", NAME, f"--token={token}", check=False)


@contextmanager
def holding(token: int | None) -> Iterator[Callable[[], None]]:
    """Yield a function that renews the lease when due. Release the lock unless the step is called again."""
    renewed_s = -math.inf

    def renew() -> None:
        nonlocal renewed_s
        if token and time.monotonic() - renewed_s > RENEWAL_S:
            call("lock", "renew", NAME, f"--token={token}", f"--ttl={LEASE_S}s", check=False)
            renewed_s = time.monotonic()

    try:
        yield renew
    except Waiting:
        token = None
        raise
    finally:
        release(token)
