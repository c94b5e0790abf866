"""Fetches the cluster's status, with its blockers even if the responding member is too old to report them."""

from __future__ import annotations

from contextlib import suppress

import msgspec

from raftos.client.core import Core
from raftos.errors import Unavailable
from raftos.levels import BLOCKERS_SINCE
from raftos.rpc.cluster import (
    APPLY_LAG_ENTRIES,
    MEMBER,
    MEMBER_ALARMS,
    STATUS,
    Blocker,
    Node,
    ShowStatus,
    Status,
    member_blockers,
)


async def fetch_status(core: Core) -> Status:
    """Raises RaftosError."""
    status = await core.ask(STATUS, ShowStatus())
    if status.blockers is not None:
        return status
    blockers = blockers_of_older(status)
    if not blockers and any((node.level or 0) >= BLOCKERS_SINCE for node in _members(status)):
        pool = core.open_pool()
        with suppress(Unavailable):
            for _ in range(len(pool)):
                pool.record_outcome(pool.rotate(), None)
                if (newer := await core.ask(STATUS, ShowStatus())).blockers is not None:
                    return newer
    return msgspec.structs.replace(status, blockers=blockers)


def blockers_of_older(status: Status) -> list[Blocker]:
    """What a version before 0.7.0 reveals. It shows missing replicas only as an alarm, after ten seconds."""
    return member_blockers(status.alarms, {*MEMBER_ALARMS, "FEW_COPIES"}) + [
        Blocker(MEMBER, "it does not respond, or has not caught up", node.name)
        for node in _members(status)
        if node.applied_index is None or status.commit_index - node.applied_index > APPLY_LAG_ENTRIES
    ]


def _members(status: Status) -> list[Node]:
    return [node for node in status.nodes if node.role not in {"agent", "none"}]
