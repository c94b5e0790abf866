"""Authenticates credentials, and authorizes requests by role and then by policy, for all three APIs."""

from __future__ import annotations

import sqlite3
from collections.abc import Mapping
from functools import partial

import msgspec

from raftos.consensus.base import Consensus
from raftos.errors import Denied, RaftosError, Unauthorized
from raftos.levels import AUTHORITY_LINKS_SINCE
from raftos.member.auth.credentials import Credentials
from raftos.member.policy import roles
from raftos.member.policy.events import Read
from raftos.member.policy.rules import PUBLIC, Rule
from raftos.rpc.base import MEMBER, Identity
from raftos.security.keys import login_of
from raftos.state.domains.tasks import owners
from raftos.state.tally import enabled_level

_GIVES_ACCESS = {
    *roles.AUDITED,
    "agents.renew_tokens",
    "exec.write",
    "login.certificate",
    "login.code",
    "login.jwt",
    "login.s3",
    "services.sign_client",
    "services.sign_instance",
    "sessions.connect",
    "sessions.write",
}
"""The RPCs with which an old cluster secret could get a credential of the new one."""


class Authorizer:
    """`read` reads a few rows of this member's state."""

    def __init__(self, credentials: Credentials, consensus: Consensus, read: Read) -> None:
        self._credentials = credentials
        self._consensus = consensus
        self._read = read
        self.used_tokens: set[str] = set()
        """The ids of the valid tokens that sent requests since `token_uses.py` last recorded them."""

    async def identify(self, token: str, deadline: float) -> Identity:
        """Return the identity that a token authenticates. Raises Unauthorized, Unavailable.

        Every invalid token gets the same error message, so that an unauthenticated client learns nothing.
        """
        known = self._credentials.identify(token)
        if known is None and self._credentials.may_be_new(token):
            await self._consensus.read_barrier(deadline)
            known = self._credentials.identify(token)
        if known is None:
            # Released clients recognize the start of this message.
            raise Unauthorized(
                "send a token of this cluster: this one has expired, was revoked, or is not from here; log "
                "in again, or ask an admin for a new token, or whether your user is disabled"
                if token
                else "send a token of this cluster: `Authorization: Bearer $(raftos token show)`"
            )
        return known

    async def identify_by_id(self, token_id: str, deadline: float) -> Identity:
        """Return the identity of the token that a verified certificate names. Raises as `identify`."""
        if (known := self._credentials.of_token(token_id)) is None:
            await self._consensus.read_barrier(deadline)
            known = self._credentials.of_token(token_id)
        if known is None:
            raise Unauthorized(
                "the token of this certificate has expired or was revoked; ask an admin for a new one"
            )
        return known

    async def identify_signer(self, access_key: str, deadline: float) -> tuple[Identity, tuple[str, ...]]:
        """Return an S3 access key's identity and valid signing secrets. Raises Unauthorized, Unavailable."""
        known = self._credentials.signing(access_key)
        if known is None and login_of(access_key):
            await self._consensus.read_barrier(deadline)
            known = self._credentials.signing(access_key)
        if known is None:
            raise Unauthorized(
                "there is no such access key, or its token has expired or was revoked; `raftos token show "
                "--s3` prints yours"
            )
        return known

    def allow(
        self, who: Identity, name: str, request: msgspec.Struct | None = None, *, internal: bool = False
    ) -> Rule:
        """Check the role and the grants for a command, query or RPC. Raises Unauthorized, Denied.

        Without `request`, this is only an early check before the body is read. The caller must apply the
        `lookup` and `answer` of the returned rule. `internal`: only members may send it.
        """
        if who is MEMBER:
            return PUBLIC
        if who.role is None:
            raise Unauthorized("this request requires a token")
        if who.expires_ms is not None and who.expires_ms <= self._consensus.cluster_time_ms():
            raise Unauthorized("this token has expired; log in again, or ask an admin for another one")
        if who.attempt and not self._read(partial(owners.is_running, attempt=who.attempt)):
            raise Unauthorized("this task credential is no longer valid: its attempt has ended")
        self.used_tokens.add(who.token)
        if internal:
            raise Denied("this command is internal: only members propose it")
        if who.role != "admin" and name not in roles.MAY[who.role]:
            raise Denied(roles.missing(name, who.role))
        if who.launcher_permissions and name not in who.launcher_permissions:
            raise Denied(f"a job launcher's token cannot be used for {name}; run the job with --access")
        if who.is_delegated and name in roles.LASTING:
            raise Denied(f"{name} creates something that outlives a JWT or task; use the login's own token")
        if who.is_personal and name in roles.NEEDS_PASSWORD_LOGIN:
            raise Denied(f"a personal token cannot be used for {name}; log in with your password")
        rule = roles.rule_for(who, name)
        if rule.check and request is not None:
            rule.check(who, request)
        return rule

    def still_allow(self, who: Identity, name: str, request: msgspec.Struct | None = None) -> Identity:
        """Recheck the caller of a stream, and return its current identity. Raises as `allow`, NotReady."""
        known = self._credentials.refresh(who)
        if known is None:
            raise Unauthorized(
                "this login is no longer valid; log in again, or ask an admin for another token"
            )
        self.allow(known, name, request)
        return known

    async def authorize(self, who: Identity, name: str, request: msgspec.Struct, deadline: float) -> None:
        """Fully authorize an RPC, including its rule's lookup. Raises Unauthorized, Denied, Unavailable."""
        rule = self.allow(who, name, request)
        if who.old_secret and name in _GIVES_ACCESS:
            await self.confirm_secret(who.old_secret, deadline)
        if rule.lookup and (errors := await self.look_up(who, {0: (rule, request)}, deadline)):
            raise errors[0]

    async def confirm_secret(self, secret_id: str, deadline: float) -> None:
        """Catch up, and raise Unauthorized if that retires this cluster secret. Raises Unavailable."""
        if self._read(enabled_level) >= AUTHORITY_LINKS_SINCE:
            await self._consensus.read_barrier(deadline)
        if secret_id not in self._credentials.secret_ids:
            raise Unauthorized("this credential has ended with its cluster secret; get a new one")

    async def look_up(
        self, who: Identity, requests: Mapping[int, tuple[Rule, msgspec.Struct]], deadline: float
    ) -> dict[int, RaftosError]:
        """Run the lookups of rules after one read barrier, and return the errors by position."""

        def run(db: sqlite3.Connection) -> None:
            for position, (rule, request) in requests.items():
                assert rule.lookup is not None
                try:
                    rule.lookup(db, who, request)
                except RaftosError as error:
                    errors[position] = error

        errors: dict[int, RaftosError] = {}
        if not requests:
            return errors
        try:
            await self._consensus.read_barrier(deadline)
            who = self._credentials.refresh(who) or who  # This member may just have applied a new grant.
            self._read(run)
        except RaftosError as error:
            return dict.fromkeys(requests, error)
        return errors
