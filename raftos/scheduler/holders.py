"""Decides which process holds an agent's id, when its directory was copied or its host has rebooted.

Invariants: a holder is replaced only once it is silent and every attempt that it may have received has
ended, and it is rejected from then on. Times are on the heartbeat tracker's clock.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from raftos.rpc.agents import About, Stop, Sync, Told
from raftos.rpc.cluster import Alarm
from raftos.state.domains.agents import Agent

CONTENDER_S = 5.0
"""How long a rejected process is remembered after its last heartbeat."""
COPY_WAIT_MS = 600_000
"""How long the holder must be silent before a known copy replaces it: longer than a reboot."""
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
        return self.chosen.get(agent_id, (agent and agent.holder) or "")

    def contend(self, sync: Sync, agent: Agent | None, now_s: float, *, is_vacant: bool) -> None:
        """Make the sender the holder of a vacant id, or else remember it."""
        # An agent omits its holder until it knows the cluster's level, and does not long-poll until then.
        if sync.about is None or not (sync.holder or sync.wait_ms):
            return
        others = self._contenders.setdefault(sync.agent, {})
        before = others.pop(sync.holder, None)
        if is_vacant and (agent is None or sync.about.name == agent.name):
            self.chosen[sync.agent] = sync.holder
        else:
            has_restarted = before is not None and before.is_copy and not sync.is_copy
            first_s = before.first_s if before and not has_restarted else now_s
            others[sync.holder] = Contender(first_s, now_s, sync.about, sync.is_copy)

    def has_rebooted(self, agent: Agent) -> bool:
        """Whether a process waits for this id that is not known to be a copy."""
        return any(each.may_be_reboot_of(agent) for each in self._contenders.get(agent.id, {}).values())

    def expire(self, now_s: float) -> None:
        self._contenders = {
            agent_id: recent
            for agent_id, others in self._contenders.items()
            if (recent := {key: each for key, each in others.items() if now_s < each.last_s + CONTENDER_S})
        }

    def rejection(self, sync: Sync, agent: Agent | None, alive_s: float) -> Told:
        """The response to a contender. The holder is known to have run after `alive_s`."""
        own = self._contenders.get(sync.agent, {}).get(sync.holder)
        return Told(
            refused=f"this node's id belongs to {_described(agent)}. If one data directory is a copy of the "
            f"other, {REMEDY}. To replace that node, stop it and restart this daemon",
            introduce=True,
            stop=tuple(Stop(each.task, each.attempt) for each in sync.held),
            is_copy=sync.is_copy or (own is not None and own.first_s < alive_s),
        )

    def contested(self) -> list[str]:
        return list(self._contenders)

    def warnings(self, agent: Agent) -> Iterator[Alarm]:
        for each in self._contenders.get(agent.id, {}).values():
            if each.is_copy:
                problem = f"{_described(each.about)} has the id of {_described(agent)}, and gets no tasks"
                yield Alarm("DUPLICATE_AGENT", f"{problem}; {REMEDY}", agent.name)


def _described(node: Agent | About | None) -> str:
    return f"{node.name!r} at {node.address or 'an unknown address'}" if node else "another process"
