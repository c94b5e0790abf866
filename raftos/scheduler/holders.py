"""Decides which process holds an agent's id, when its directory was copied or its host has rebooted.

Invariants: a holder is replaced only once it is unresponsive and every attempt that it may have received has
ended, and it is rejected from then on. Times are on the heartbeat tracker's clock.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from raftos.rpc.agents import About, Heartbeat, HeartbeatResponse, Stop
from raftos.rpc.cluster import Alarm
from raftos.state.domains.agents import Agent

CONTENDER_S = 5.0
"""How long a rejected process is remembered after its last heartbeat."""
COPY_WAIT_MS = 600_000
"""How long the holder must be unresponsive before a known copy replaces it: longer than a reboot."""
REMEDY = "stop the copy, and join its host with an empty data directory and a name of its own"


class Contender(NamedTuple):
    """A process that has an agent's id, and is not its holder."""

    first_s: float
    last_s: float
    about: About
    is_copy: bool

    def may_be_reboot_of(self, agent: Agent) -> bool:
        return not self.is_copy and self.about.name == agent.name


class Holders:
    """The holders and contenders of one term, by agent id."""

    def __init__(self) -> None:
        self.chosen: dict[str, str] = {}
        """This leader's decisions, which apply before they are committed."""
        self._contenders: dict[str, dict[str, Contender]] = {}

    def current(self, agent_id: str, agent: Agent | None) -> str:
        """Return the holder of an agent id, or an empty string if it has none."""
        committed = agent.holder if agent else ""
        return self.chosen.get(agent_id, committed or "")

    def contend(self, heartbeat: Heartbeat, agent: Agent | None, now_s: float, *, is_vacant: bool) -> None:
        """Make the sender the holder of a vacant id, or else remember it."""
        # An agent may omit its holder until its first response, and does not long-poll until then.
        if heartbeat.about is None or not (heartbeat.holder or heartbeat.wait_ms):
            return
        contenders = self._contenders.setdefault(heartbeat.agent, {})
        previous = contenders.pop(heartbeat.holder, None)
        if is_vacant and (agent is None or heartbeat.about.name == agent.name):
            self.chosen[heartbeat.agent] = heartbeat.holder
        else:
            has_restarted = previous is not None and previous.is_copy and not heartbeat.is_copy
            first_s = previous.first_s if previous and not has_restarted else now_s
            contenders[heartbeat.holder] = Contender(first_s, now_s, heartbeat.about, heartbeat.is_copy)

    def has_rebooted(self, agent: Agent) -> bool:
        """Whether a process waits for this id that is not known to be a copy."""
        contenders = self._contenders.get(agent.id, {}).values()
        return any(contender.may_be_reboot_of(agent) for contender in contenders)

    def expire(self, now_s: float) -> None:
        """Drop the contenders that have stopped sending heartbeats."""
        remaining = {}
        for agent_id, contenders in self._contenders.items():
            recent = {
                key: contender
                for key, contender in contenders.items()
                if now_s < contender.last_s + CONTENDER_S
            }
            if recent:
                remaining[agent_id] = recent
        self._contenders = remaining

    def rejection(self, heartbeat: Heartbeat, agent: Agent | None, alive_s: float) -> HeartbeatResponse:
        """Build the response to a contender. The holder is known to have run after `alive_s`."""
        contender = self._contenders.get(heartbeat.agent, {}).get(heartbeat.holder)
        return HeartbeatResponse(
            refused=f"this node's id belongs to {_described(agent)}. If one data directory is a copy of the "
            f"other, {REMEDY}. To replace that node, stop it and restart this daemon",
            introduce=True,
            stop=tuple(Stop(held.task, held.attempt) for held in heartbeat.held),
            # If both have run at the same time, this is not the holder's host after a reboot.
            is_copy=heartbeat.is_copy or (contender is not None and contender.first_s < alive_s),
        )

    def contested(self) -> list[str]:
        return list(self._contenders)

    def warnings(self, agent: Agent) -> Iterator[Alarm]:
        for contender in self._contenders.get(agent.id, {}).values():
            if contender.is_copy:
                problem = (
                    f"{_described(contender.about)} has the id of {_described(agent)}, and gets no tasks"
                )
                yield Alarm("DUPLICATE_AGENT", f"{problem}; {REMEDY}", agent.name)


def _described(node: Agent | About | None) -> str:
    if node is None:
        return "another process"
    return f"{node.name!r} at {node.address or 'an unknown address'}"
