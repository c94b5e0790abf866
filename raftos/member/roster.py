"""This member's view of the members' names, ids and endpoints, and of the leader."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any

from raftos.config import Config
from raftos.consensus.base import Consensus
from raftos.errors import (
    Conflict,
    NoQuorum,
    NotFound,
    RaftosError,
)
from raftos.member.reads import StateReads
from raftos.rpc.cluster import Leader
from raftos.state.domains import members

REPLACEMENT_S = 60.0
"""How long after the removal of a dead voter its replacement is expected, as in a rejoin."""


class Roster:
    def __init__(
        self, config: Config, consensus: Consensus, reads: StateReads, avoids: Callable[[str, str], bool]
    ) -> None:
        self._config = config
        self._consensus = consensus
        self._reads = reads
        self.holds_level = config.hold_level
        self.avoids = avoids
        """Whether a member's record may lead to the cluster that this one was copied from."""
        self._expected_voters = 0
        self._expected_until_s = 0.0

    def expect_replacement(self) -> None:
        """Note the number of voters, before a dead one is removed."""
        self._expected_voters = len(self._consensus.status().voters)
        self._expected_until_s = time.monotonic() + REPLACEMENT_S

    def expected_voters(self) -> int:
        """Return the number of voters before a dead one's recent removal, or else 0."""
        return self._expected_voters if time.monotonic() < self._expected_until_s else 0

    def records(self) -> dict[str, Any]:
        """Return the member records in the local state, by id; empty if the state cannot be read.

        Use this for display only. Decisions must use `all_records`, which raises instead.
        """
        try:
            return self.all_records()
        except RaftosError:
            return {}

    def all_records(self) -> dict[str, Any]:
        """Return the member records in the local state, by id. Raises NotReady."""
        listed = self._reads.query_now(members.List())
        if isinstance(listed, RaftosError):
            raise listed
        return {record.id: record for record in listed.items}

    def endpoints(self) -> list[str]:
        """Return the known API endpoints of all voters and learners, sorted."""
        status = self._consensus.status()
        records = self.records()
        known = (records.get(each) or self._config.voter(each) for each in (*status.voters, *status.learners))
        usable = (each for each in known if each and not self.avoids(each.id, each.peer_address))
        return sorted({each.endpoint for each in usable if each.endpoint})

    def name_of(self, member_id: str) -> str:
        known = self._reads.query_now(members.Get(id=member_id))
        voter = self._config.voter(member_id) if isinstance(known, RaftosError) else known
        return voter.name if voter else member_id

    def leader_name(self) -> str | None:
        """Return the leader's name, or None if this member knows no leader."""
        leader_id = self._consensus.status().leader_id
        return self.name_of(leader_id) if leader_id else None

    def leader(self) -> Leader:
        """Return the current leader. Raises NoQuorum if this member knows none."""
        status = self._consensus.status()
        if status.leader_id is None:
            raise NoQuorum("no leader is known: a majority of the members cannot be reached")
        record = self.records().get(status.leader_id) or self._config.voter(status.leader_id)
        endpoint = record.endpoint if record else ""
        return Leader(self.name_of(status.leader_id), status.leader_id, endpoint, status.term)

    async def transfer(self, target: str | None, deadline: float) -> str:
        """Transfer leadership to `target` (a name or id) or the best follower; return the new leader's name.

        Raises NotFound, Conflict, InvalidInput, Unavailable.
        """
        target_id = self.id_of(target) if target else None
        try:
            return self.name_of(await self._consensus.transfer(target_id, deadline))
        except Conflict as error:
            raise type(error)(self.with_names(error.message)) from error

    def with_names(self, message: str) -> str:
        """Replace the member ids in a message from consensus with member names."""
        for known in (*self.records().values(), *self._config.voters):
            message = message.replace(known.id, known.name)
        return message

    def id_of(self, name_or_id: str) -> str:
        for known in (*self.all_records().values(), *self._config.voters):
            if name_or_id in {known.id, known.name}:
                return str(known.id)
        raise NotFound(f"no member is called {name_or_id!r}; `raftos node ls` lists them")
