"""The error for a request that needs a feature level which is not enabled."""

from __future__ import annotations

from collections.abc import Iterable

from raftos.errors import NotEnabled, NotReady, RaftosError
from raftos.state.domains.members import Member

BOOTSTRAPPING = "the cluster was just bootstrapped, and no member has registered yet; try again in a moment"


def not_enabled(name: str, needed: int, enabled: int, members: Iterable[Member]) -> RaftosError:
    """Name the members to upgrade. If there are none, the level is about to be enabled: clients retry."""
    if not enabled:
        return NotReady(BOOTSTRAPPING)
    if behind := sorted(member.name for member in members if member.level < needed):
        return NotEnabled(f"this {name} request needs feature level {needed}; upgrade {', '.join(behind)}")
    return NotReady(f"this {name} request needs feature level {needed}, which is being enabled; retry")
