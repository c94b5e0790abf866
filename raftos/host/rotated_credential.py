"""Lets a starting agent take its rotated credential from the environment.

During an overlap the old secret still works, so the new one would otherwise pass for an unneeded join token.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress

from raftos.client.contexts import Target, environment_token
from raftos.client.core import Core
from raftos.config import AgentConfig
from raftos.errors import RaftosError
from raftos.host.home import JOIN_TOKEN_ID, Home
from raftos.rpc.access import WHOAMI, Myself, WhoAmI
from raftos.security import keys


def adopt_credential(home: Home, timeout_s: float) -> None:
    """Save the environment's token if the cluster confirms that it is this agent's own credential."""
    if (known := home.agent()) is None or not (token := _new_token(home, known)):
        return
    access = Target(known.endpoints, token, authority=known.authority)
    if asyncio.run(_belongs_to(known.member_id, access, timeout_s)):
        home.configure_agent(known.name, known.cluster, access)


def _new_token(home: Home, known: AgentConfig) -> str:
    """Empty if the agent has already seen the environment's token, or if that is for another cluster."""
    pins = keys.pins_of(known.authority) if known.authority else {keys.PLAIN}
    record = home.folder / JOIN_TOKEN_ID
    seen = record.read_bytes() if record.exists() else b""
    with suppress(RaftosError):  # Its file may be gone.
        given = keys.read(environment_token())
        if given and given.pin in pins and given.id.encode() != seen:
            return str(given)
    return ""


async def _belongs_to(agent_id: str, access: Target, timeout_s: float) -> bool:
    try:
        me = await identity_of(access, timeout_s)
    except RaftosError:  # The agent must start while its cluster is unreachable.
        return False
    return (me.role, me.name) == ("agent", agent_id)


async def identity_of(access: Target, timeout_s: float) -> Myself:
    """Ask the cluster whose credential this is. Raises RaftosError."""
    core = Core(access, timeout_s=timeout_s, attempt_timeout_s=timeout_s / 2)
    try:
        return await core.ask(WHOAMI, WhoAmI())
    finally:
        await core.close()
