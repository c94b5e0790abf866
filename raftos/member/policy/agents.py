"""Prepares the deletion of an agent."""

from raftos.member.policy.rules import OwnRequests
from raftos.rpc.base import MEMBER, Identity
from raftos.state.domains import access, agents


async def revoke_token(member: OwnRequests, who: Identity, command: agents.Forget, deadline: float) -> None:
    """Revoke the token of a down agent that is about to be deleted.

    The revocation comes first, because without the record the token could not be traced to the agent.
    """
    if who is MEMBER:  # The agent of a removed member has no token.
        return
    found = await member.query_own(agents.Get(command.name), deadline)
    if isinstance(found, agents.Agent) and found.state == "down":
        await member.submit_own(access.RevokeAgent(found.id), deadline)
