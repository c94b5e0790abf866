"""Chooses the system account under which a principal's tasks run."""

from __future__ import annotations

import hashlib
import os
from pathlib import Path
from typing import NamedTuple

import msgspec

from raftos.state.domains.access import Origin

DEFAULT_UID_BASE = 2_000_000_000
"""Above the ranges that `useradd` and systemd give to users and containers, and below 2^31."""
UID_RANGE = 10_000_000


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
        if origin is None or origin.number is None:
            return Account(shared_user)
        kind, _, name = origin.principal.partition(":")
        if kind == "user" and name in self.existing:
            return Account(self.existing[name])
        if not self.uid_base:
            return Account(shared_user)
        # A cluster restored from an old backup can issue a number again, so the name is part of the path.
        digest = hashlib.sha256(origin.principal.encode()).hexdigest()[:8]
        return Account(
            f"raftos-{origin.number}", self.uid_base + origin.number, f"{self.homes}/{origin.number}-{digest}"
        )


def can_switch_to(uid: int, count: int = 1) -> bool:
    """Whether this process may use these ids. A user namespace usually maps only 65,536."""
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
