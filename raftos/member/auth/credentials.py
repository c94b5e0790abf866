"""The identity behind a credential.

Some follow from the cluster's secret: the administrator's, and invitations to join. While that changes, they
follow from either. All others are tokens, of which the domain `access` keeps the hashes. Whom a token stands
for is remembered until anything about users and tokens changes, so that one that was revoked opens nothing
from then on. A JWT is worth the login behind it, for as long as both last.
"""

from __future__ import annotations

import hmac
from collections.abc import Callable, Sequence
from functools import cached_property
from typing import TYPE_CHECKING

import msgspec

from raftos.rpc.base import HOLDER, Identity
from raftos.security import keys
from raftos.state.domains.access import Credential
from raftos.state.domains.access.grants import ADMIN_GRANTS, DEFAULT_GRANTS, Grants
from raftos.state.domains.access.policies import ANONYMOUS
from raftos.state.domains.tasks.owners import TaskCredential

if TYPE_CHECKING:
    from raftos.security.jwt import Signer

MAX_REMEMBERED = 10_000

Find = Callable[[str], Credential | None]


class Credentials:
    """`secrets` are the cluster's, the one in use first; `find` looks a token up by its id.

    With `accept_secret`, a secret in hex is an administrator's token, as in the first release. Set it only
    without TLS, where every listener is on loopback.
    """

    def __init__(
        self, secrets: Sequence[bytes] = (), find: Find = lambda _id: None, *, accept_secret: bool = False
    ) -> None:
        self._legacy_tokens = [secret.hex() for secret in secrets if accept_secret]
        self.secrets = tuple(secrets)
        self.find = find
        self.find_task: Callable[[int], TaskCredential | None] = lambda _task: None
        self.pin = keys.PLAIN
        self.grants_of: Callable[[str], Grants] = lambda _principal: DEFAULT_GRANTS
        """Compiles the current grants of a principal."""
        self._grants: dict[str, Grants] = {}
        self.cluster = ""
        """The name that JWTs are for."""
        self.ahead_ms: Callable[[], int] = lambda: 0
        """How far wall clocks are ahead of cluster time."""
        self._administrators = [keys.administrator(secret).secret for secret in secrets]
        self._known: dict[str, Identity] = {}
        self._signers: dict[str, tuple[Identity, tuple[str, ...]]] = {}
        self._changes = -1
        self._listeners: list[Callable[[], object]] = []

    def on_change(self, listener: Callable[[], object]) -> None:
        """Call `listener()` when identities that were given out may not hold any more."""
        self._listeners.append(listener)

    def note(self, changes: int) -> None:
        """Forget everybody, if the number of changes to users and tokens is another one than before."""
        if changes != self._changes:
            self._changes = changes
            self._known.clear()
            self._grants.clear()
            self._signers.clear()
            for listener in self._listeners:
                listener()

    def identify(self, token: str) -> Identity | None:
        """The identity behind a token; None if this member knows of none."""
        known = self._known.get(token)
        if known is None and (known := self._compared(token)) is not None:
            if len(self._known) >= MAX_REMEMBERED:
                self._known.clear()
            self._known[token] = known
        return known

    def renewed(self, who: Identity) -> Identity | None:
        """Somebody who was let in a while ago, as they are now; None if that login has ended."""
        if who.attempt is not None:
            current = self._task_identity(who.attempt[0])
            return current if current is not None and current.attempt == who.attempt else None
        if not who.token:
            return self.with_grants(who) if who.principal == ANONYMOUS else who
        found = self.find(who.token)
        return None if found is None else self.with_grants(msgspec.structs.replace(who, role=found.role))

    def with_grants(self, who: Identity) -> Identity:
        """The identity with the current grants of its principal. Raises NotReady."""
        grants = self._grants.get(who.principal)
        if grants is None:
            grants = self._grants[who.principal] = self.grants_of(who.principal)
        if grants is ADMIN_GRANTS and who.role != "admin":
            grants = DEFAULT_GRANTS  # An admin's credential with a lower role does not get every secret.
        return msgspec.structs.replace(who, grants=grants)

    def task_token(self, task: int, fencing_token: int, principal: str) -> str:
        """The token of one attempt of a task."""
        return str(keys.task_credential(self.secrets[0], self.pin, task, fencing_token, principal))

    def _task_identity(self, task: int) -> Identity | None:
        found = self.find_task(task)
        if found is None:
            return None
        return msgspec.structs.replace(self._identity(found.rights, ""), attempt=(task, found.fencing_token))

    def _compared_to_task(self, credential: keys.Credential) -> Identity | None:
        task = keys.task_in(credential)
        who = None if task is None else self._task_identity(task)
        if who is None or who.attempt is None:
            return None
        expected = (keys.task_credential(secret, "", *who.attempt, who.principal) for secret in self.secrets)
        return who if any(hmac.compare_digest(credential.secret, each.secret) for each in expected) else None

    def s3_keys(self, login: str) -> tuple[str, str]:
        """The access key and the secret key of a login, by the id of its token."""
        return keys.access_key(login), keys.s3_secret(self.secrets[0], login)

    def signing(self, access_key: str) -> tuple[Identity, tuple[str, ...]] | None:
        """The identity behind an access key, and the secret keys with which it may sign; None if unknown."""
        known = self._signers.get(access_key)
        if known is None and (login := keys.login_of(access_key)) is not None:
            found = None if login == keys.ADMINISTRATOR else self.find(login)
            if found is None and login != keys.ADMINISTRATOR:
                return None
            who = self._identity(found, login) if found else HOLDER
            if len(self._signers) >= MAX_REMEMBERED:
                self._signers.clear()
            known = who, tuple(keys.s3_secret(secret, login) for secret in self.secrets)
            self._signers[access_key] = known
        return known

    @cached_property
    def signer(self) -> Signer:
        """The keys for JWTs."""
        from raftos.security.jwt import (
            Signer,
        )  # Most members are asked for none, and start sooner without it.

        return Signer(self.secrets)

    def may_be_new(self, token: str) -> bool:
        """Whether a token that is not known here may be so at another member."""
        return keys.read(token) is not None or ("." in token and self.signer.read(token) is not None)

    def code(self, login: str, request_id: bytes) -> str:
        """A code that lets a browser in once, as the login of this id."""
        return keys.code(self.secrets[0], login, request_id)

    def read_code(self, text: str) -> tuple[str, bytes] | None:
        """The login and the request id of a code; None if it is none of this cluster."""
        found = (keys.read_code(text, secret) for secret in self.secrets)
        return next((each for each in found if each is not None), None)

    def _compared(self, token: str) -> Identity | None:
        credential = keys.read(token)
        if credential is None:
            return self._signed(token) if "." in token else self._legacy(token)
        if credential.id == keys.ADMINISTRATOR:
            right = any(hmac.compare_digest(credential.secret, known) for known in self._administrators)
            return HOLDER if right else None
        for secret in self.secrets:
            if (until_s := keys.invited_until_s(credential, secret)) is not None:
                if self.find(credential.id) is not None:  # It was revoked.
                    return None
                return Identity("invitation", "member", expires_ms=until_s * 1000 - self.ahead_ms())
        found = self.find(credential.id)
        if found is None or not hmac.compare_digest(found.hash, keys.hashed(credential)):
            return self._compared_to_task(credential)
        return self._identity(found, credential.id)

    def _identity(self, found: Credential, login: str) -> Identity:
        who = Identity(found.name, found.role, login, found.expires_ms, principal=found.principal)
        return self.with_grants(who)

    def _legacy(self, token: str) -> Identity | None:
        right = token.isascii() and any(hmac.compare_digest(token, known) for known in self._legacy_tokens)
        return HOLDER if right else None

    def _signed(self, token: str) -> Identity | None:
        """The identity behind a JWT: that of the login, as it is now."""
        claims = self.signer.read(token)
        if claims is None or claims.aud != self.cluster:
            return None
        expires_ms = claims.exp * 1000 - self.ahead_ms()
        if claims.sid == keys.ADMINISTRATOR:
            return msgspec.structs.replace(HOLDER, expires_ms=expires_ms, by_jwt=True)
        found = self.find(claims.sid)
        if found is None:
            return None
        expires_ms = min(expires_ms, found.expires_ms or expires_ms)
        return msgspec.structs.replace(self._identity(found, claims.sid), expires_ms=expires_ms, by_jwt=True)
