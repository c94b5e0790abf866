"""Finds the members that have not applied a revocation, and so still authorize some requests by old state."""

from __future__ import annotations

import asyncio
import time

from raftos.client.core import Core
from raftos.rpc.cluster import STATUS, ShowStatus, Status

CATCH_UP_S = 2.0
"""How long a member that responds may take to apply a change: the bound that the guarantees give."""
POLL_S = 0.1


async def unconfirmed_members(core: Core) -> list[str]:
    """Return the names of the members that do not respond, or do not apply what is committed now."""
    status = await core.ask(STATUS, ShowStatus())
    applied = _applied_indexes(status)
    goal = max([status.commit_index, *filter(None, applied.values())])
    deadline_s = time.monotonic() + CATCH_UP_S
    while any(index is not None and index < goal for index in applied.values()):
        if time.monotonic() >= deadline_s:
            break
        await asyncio.sleep(POLL_S)
        applied = _applied_indexes(await core.ask(STATUS, ShowStatus()))
    return sorted(name for name, index in applied.items() if index is None or index < goal)


def _applied_indexes(status: Status) -> dict[str, int | None]:
    """Return each member's applied index by name; None if it did not respond."""
    members = (node for node in status.nodes if node.role != "agent" and node.state != "removed")
    return {node.name: node.applied_index for node in members}
