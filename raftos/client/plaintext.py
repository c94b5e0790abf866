"""The check that keeps a backup or a snapshot from undoing the members' encryption at rest."""

from __future__ import annotations

from raftos.client.cluster_status import fetch_status
from raftos.client.core import Core
from raftos.client.machines import AsyncMachines
from raftos.state.domains.agents import ENCRYPTED


async def encrypted_members(core: Core) -> list[str]:
    """Name the members with encryption at rest. It works without a quorum."""
    members = [node for node in (await fetch_status(core)).nodes if node.role != "agent"]
    encrypted = {node.name for node in members if node.encrypted}
    # A member that is down reports nothing, but the state has its labels.
    if silent := {node.name for node in members if node.encrypted is None}:
        machines = await AsyncMachines(core).list(stale=True)
        encrypted |= silent & {each.name for each in machines if ENCRYPTED in each.labels}
    return sorted(encrypted)
