"""Gives agents the credentials of their running attempts under the current cluster secret."""

from __future__ import annotations

from raftos.errors import Denied, NotFound
from raftos.member.member import Member
from raftos.member.rotation import usage
from raftos.rpc.agents import RENEW_TOKENS, Attempt, RenewedAttempt, RenewedTokens, RenewTokens
from raftos.rpc.base import Identity
from raftos.security import keys
from raftos.state.domains.agents.domain import with_id
from raftos.state.domains.tasks import name_of
from raftos.state.domains.tasks.owners import attempts_with_credentials


class TaskTokenService:
    def __init__(self, member: Member) -> None:
        self._member = member
        self.served = (RENEW_TOKENS.by(self.renew),)

    async def renew(self, request: RenewTokens, who: Identity, deadline: float) -> RenewedTokens:
        """Return an agent's task credentials under the current secret, and record its progress.

        Raises Denied, NotFound, Unavailable.
        """
        member = self._member
        credentials = member.credentials
        if not (who.may_learn_secret or (who.role, who.name) == ("agent", request.agent)):
            raise Denied("only the node that runs an attempt gets its credentials")
        await member.consensus.read_barrier(deadline)
        if (node := member.read_now(lambda db: with_id(db, request.agent))) is None:
            raise NotFound("this node has not registered yet")
        digests = {each.attempt: each.digest for each in request.held}
        renewed = []
        for running in member.read_now(lambda db: attempts_with_credentials(db, node.name)):
            attempt = Attempt(name_of(running.task), running.attempt)
            kept = running.kept
            tokens = credentials.task_tokens(running.task, running.fencing_token, kept.spec, kept.origin)
            if (digest := digests.get(attempt)) is None:
                continue
            if digest:
                renewed.append(RenewedAttempt(attempt, tokens))
            if digest != keys.digest_of(tokens.values()):
                name = usage.attempt_name(running.task, running.fencing_token)
                credentials.note_use(usage.RENEWED if digest else usage.UNRENEWABLE, name, is_old=True)
        if request.finished == credentials.secret_ids:
            credentials.note_use(usage.AGENT, request.agent, is_old=False)
        return RenewedTokens(credentials.secret_ids, tuple(renewed))
