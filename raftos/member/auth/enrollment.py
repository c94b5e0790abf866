"""Issues the credentials of agents.

An agent that finds a new CA cannot recognize its cluster, so it enrolls again without showing its credential.
A join token may therefore claim the id of an agent that is down. The claim revokes nothing, and ends as soon
as the agent returns with an earlier credential.
"""

from __future__ import annotations

import sqlite3
from contextlib import suppress

import msgspec

from raftos.errors import Conflict, Denied, NotFound, NotReady
from raftos.member.member import Member
from raftos.rpc.agents import ENROLL, SYNC, Enroll, Enrolled, Heartbeat, HeartbeatResponse
from raftos.rpc.base import Identity
from raftos.security import keys
from raftos.state.domains.access import CreateToken, RevokeToken, Use, creators, rotation
from raftos.state.domains.access.tokens import credentials_of
from raftos.state.domains.agents.domain import is_registered, name_if_alive


class EnrollmentService:
    """Handles the enrollment and the heartbeats of agents.

    `pin` is the fingerprint of the cluster's CA, which new credentials include.
    """

    def __init__(self, member: Member, pin: str) -> None:
        self._member = member
        self._pin = pin
        self.served = (ENROLL.by(self.enroll), SYNC.by(self.sync))

    async def sync(self, sync: Heartbeat, who: Identity, deadline: float) -> HeartbeatResponse:
        """End later claims to the sender's id, and relay its heartbeat. Raises as `AgentRelay.sync`."""
        member = self._member
        # An agent sends `about` at its start, and for as long as another process holds its id.
        if sync.about and who.role == "agent":
            for token_id in self._later_claims(who):
                await self._revoke(token_id, deadline)
                member.writes.audit(who.name, who.address, "access.revoke_token", token_id, None)
        return await member.agent_relay.sync(sync, who, deadline)

    def _later_claims(self, who: Identity) -> set[str]:
        """Return the ids of the tokens that have claimed this agent's id since its own was issued."""
        with suppress(NotReady):  # A member relays heartbeats even while it cannot read its state.
            return self._member.read_now(
                lambda db: creators.later_claims(db, rotation.token_of(db, who.token))
            )
        return set()

    async def _revoke(self, token_id: str, deadline: float) -> None:
        with suppress(NotFound):
            await self._member.submit_own(RevokeToken(token_id), deadline)

    async def enroll(self, request: Enroll, who: Identity, deadline: float) -> Enrolled:
        """Issue a credential for one agent. This consumes one use of a join token that has a use limit.

        The new credential replaces the agent's earlier ones, and cannot enroll another agent. Raises Denied,
        and Conflict if the agent would take over the id, and thus the tasks, of a live node.
        """
        if request.id in self._member.roster.all_records():
            raise Denied("this id belongs to a member, which needs no credential to run tasks")
        await self._member.consensus.read_barrier(deadline)
        read = self._member.read_now
        own = self._credential_shown(request, who)
        shown = read(lambda db: rotation.token_of(db, own.token)) if own else ""
        secret = read(lambda db: rotation.secret_in(db, rotation.row_of(db, who.token)))
        if own is None:
            self._reject_live_duplicate(request)
        elif secret and who.name == request.id:  # It was sent with the agent's own, rotated credential.
            if not secret.is_current:
                raise Denied("this credential was replaced; use its new secret, or a join token")
            if own is not who and own.token == who.token:
                return Enrolled(request.token, self._member.config.cluster)
        replaced = read(lambda db: _replaced_credentials(db, request.id, shown))
        enrollment = shown and read(lambda db: creators.enrollment_of(db, shown))
        if who.token:
            await self._member.submit_own(Use(who.token, request.id), deadline)
        for token_id in replaced - {who.token}:
            await self._revoke(token_id, deadline)
        token = keys.mint(self._pin)
        if own is None and read(lambda db: is_registered(db, request.id)):
            enrollment = read(lambda db: creators.new_claim(db, token.id))
        command = CreateToken(
            token.id, keys.hashed(token), request.id, "agent", uses=1, creator=enrollment or msgspec.UNSET
        )
        await self._member.submit_own(command, deadline)
        await self._member.submit_own(Use(token.id, request.id), deadline)
        return Enrolled(str(token), self._member.config.cluster)

    def _credential_shown(self, request: Enroll, who: Identity) -> Identity | None:
        """Return the agent's own credential, if the request has it or was sent with it."""
        candidates = filter(None, (self._member.credentials.identify(request.token), who))
        return next((each for each in candidates if (each.role, each.name) == ("agent", request.id)), None)

    def _reject_live_duplicate(self, request: Enroll) -> None:
        """Raise Conflict if a live node has the id that the request enrolls."""
        if name := self._member.read_now(lambda db: name_if_alive(db, request.id)):
            raise Conflict(
                f"the node {name} has this id and is alive; try again once `raftos node ls` shows it as "
                "down, or, if this directory was copied from that node, remove member.json here"
            )


def _replaced_credentials(db: sqlite3.Connection, agent_id: str, shown: str) -> set[str]:
    """Return the credentials that an enrollment ends. `shown` is the one that the caller has, if any.

    That one stays: it renews the leases of running tasks, and the response may be lost. A registered agent
    also keeps earlier ones that the caller never had, so that a join token cannot revoke them.
    """
    others = set(credentials_of(db, agent_id)) - {shown}
    if not is_registered(db, agent_id):
        return others
    enrollment = creators.enrollment_of(db, shown)
    exchanged = {each for each in others if shown and creators.enrollment_of(db, each) == enrollment}
    return exchanged | creators.later_claims(db, shown)
