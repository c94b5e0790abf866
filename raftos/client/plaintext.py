"""The check that keeps a backup or a snapshot from undoing the members' encryption at rest."""

from __future__ import annotations

from raftos.client.cluster_status import fetch_status
from raftos.client.core import Core


async def encrypted_members(core: Core) -> list[str]:
    """Name the members that report encryption at rest. It works without a quorum."""
    status = await fetch_status(core)
    return sorted(node.name for node in status.nodes if node.encrypted and node.role != "agent")
