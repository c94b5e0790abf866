"""Prepares the deletion of an agent."""

from raftos.errors import RaftosError
from raftos.levels import REFUSALS_SINCE
from raftos.member.policy.rules import OwnRequests
from raftos.rpc.base import MEMBER, Identity
from raftos.state.domains import access, agents, cluster, volumes
from raftos.state.domains.volumes.removal import require_no_volumes


async def prepare_removal(
    member: OwnRequests, who: Identity, command: agents.Forget, deadline: float
) -> None:
    """Revoke the token of a down agent that is about to be deleted. Raises Conflict if it has volumes.

    The revocation comes first, because without the record the token could not be traced to the agent.
    """
    if who is MEMBER:  # The agent of a removed member has no token.
        return
    if not command.force:  # Also while it is alive, because its volumes can be moved only then.
        await _require_no_volumes(member, command.name, deadline)
    found = await member.query_own(agents.Get(command.name), deadline)
    if isinstance(found, agents.Agent) and found.state == "down":
        await member.submit_own(access.RevokeAgent(found.id), deadline)


async def _require_no_volumes(member: OwnRequests, node: str, deadline: float) -> None:
    enabled = await member.query_own(cluster.Show(), deadline)
    if isinstance(enabled, cluster.Level) and enabled.level < REFUSALS_SINCE:
        return  # A request cannot have `force` yet.
    listed = await member.query_own(volumes.ListVolumes(), deadline)
    if isinstance(listed, RaftosError):
        raise listed
    assert isinstance(listed, volumes.Volumes)
    require_no_volumes(node, listed.items)
