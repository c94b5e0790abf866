"""Chooses the system account under which a principal's tasks run."""

from __future__ import annotations

import hashlib
import os
from pathlib import Path
from typing import NamedTuple

import msgspec

from raftos.config.env import read_overrides
from raftos.state.domains.access import Origin

DEFAULT_UID_BASE = 2_000_000_000
"""Above the ranges that `useradd` and systemd give to users and containers, and below 2^31."""
UID_RANGE = 10_000_000
DELEGATE_OFFSET = UID_RANGE // 2
"""Added to the uid of work that a weaker credential created, which must not enter its owner's other work."""


class Account(NamedTuple):
    """The fields of a supervisor order that select the account."""

    user: str | None
    uid: int | None = None
    home: str | None = None


class Accounts(msgspec.Struct, frozen=True):
    uid_base: int = 0
    """0: principals share the node's task user."""
    homes: str = ""
    existing: dict[str, str] = {}
    """System accounts by raftos user name."""

    def choose(self, origin: Origin | None, shared_user: str | None) -> Account:
        """Return the system account for a task from `origin`, or `shared_user` if it gets none of its own."""
        if origin is None or origin.number is None:
            return Account(shared_user)
        kind, _, name = origin.principal.partition(":")
        is_delegated = origin.role_limit is not None
        if kind == "user" and name in self.existing and not is_delegated:
            return Account(self.existing[name])
        uid = self.uid_base + origin.number + (DELEGATE_OFFSET if is_delegated else 0)
        if not self.uid_base or (is_delegated and not can_switch_to(uid)):
            return Account(shared_user)
        # A cluster restored from an old backup can issue a number again, so the name is part of the path.
        digest = hashlib.sha256(origin.principal.encode()).hexdigest()[:8]
        label = f"{origin.number}d" if is_delegated else str(origin.number)
        return Account(f"raftos-{label}", uid, f"{self.homes}/{label}-{digest}")


def default_uid_base(task_user: str | None) -> int:
    """Return the `task_uid_base` of a new node: 0 if it has a `task_user`, or cannot use the uids."""
    has_task_user = task_user or "task_user" in read_overrides()
    return DEFAULT_UID_BASE if not has_task_user and can_switch_to(DEFAULT_UID_BASE, UID_RANGE) else 0


def can_switch_to(uid: int, count: int = 1) -> bool:
    """Return whether this process may use these ids. A user namespace usually maps only 65,536."""
    if os.geteuid() != 0:
        return False
    for name in ("uid_map", "gid_map"):
        try:
            ranges = [
                map(int, line.split()) for line in Path("/proc/self", name).read_text("ascii").splitlines()
            ]
        except FileNotFoundError:  # A kernel without user namespaces.
            continue
        if not any(first <= uid and uid + count <= first + size for first, _, size in ranges):
            return False
    return True
