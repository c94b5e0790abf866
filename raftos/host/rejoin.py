"""Replaces a member's id in its cluster, for `--rejoin`, the seeds and the automatic repair.

    stop its tasks -> report them -> remove the old id -> add the new id -> move the data aside -> save the id

Each step can be repeated after a kill, because the caller records the new id before the cluster learns it.
A member with seeds moves its data first, since it may find no cluster. `retained.py` says what stays.
"""

from __future__ import annotations

import asyncio
import logging
import time
from contextlib import suppress

import msgspec

from raftos.client.core import Core
from raftos.errors import NotFound, RaftosError
from raftos.rpc.agents import SYNC, About, Assigned, Ended, Heartbeat, Stop
from raftos.rpc.cluster import REMOVE, Remove
from raftos.state.domains import agents
from raftos.state.domains.tasks.spec import MAX_NAMES

REPORT_S = 15.0
RETRY_S = 0.25


async def retire(core: Core, member_id: str, name: str, *, ran_here: bool) -> None:
    """Remove the old id of a member whose tasks are stopped. Raises Conflict, Unavailable.

    `ran_here` says that the caller has stopped the member or its tasks on this host. Otherwise the directory
    may be a copy whose original still runs them, so they must wait for their leases.
    """
    try:
        if ran_here:
            with suppress(NotFound):  # It has never run tasks.
                await _report_stopped_tasks(core, member_id, name)
    except RaftosError as error:
        logging.getLogger(__name__).warning("the stopped tasks run again once their leases end: %s", error)
    with suppress(NotFound):
        await core.ask(REMOVE, Remove(member_id, force=True))


async def _report_stopped_tasks(core: Core, agent_id: str, name: str) -> None:
    """Send the old id's last heartbeats. Its name stays taken while it has attempts, perhaps for hours."""
    agent = await core.query(agents.Get(name), msgspec.msgpack.Decoder(agents.Agent).decode)
    if agent.id != agent_id:
        return
    labels = dict([(agents.SHUTTING_DOWN, "yes"), *agent.labels.items()][:MAX_NAMES])
    about = About(name, agent.endpoint, agent.version, agent.capacity, labels)
    ends = tuple[Ended, ...]()
    deadline = time.monotonic() + REPORT_S
    while time.monotonic() < deadline:
        response = await core.ask(
            SYNC, Heartbeat(agent=agent_id, about=about, ends=ends, holder=agent.holder or "")
        )
        attempts: list[Assigned | Stop] = [*response.assigned, *response.stop]
        if not (attempts or response.introduce):
            return
        ends = tuple(Ended(each.task, each.attempt, reason="its node was repaired") for each in attempts)
        await asyncio.sleep(RETRY_S)
