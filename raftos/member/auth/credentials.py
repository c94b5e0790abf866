"""Resolves credentials to identities.

The administrator's token and invitations to join are derived from the cluster secret; during a rotation, both
secrets are accepted. All other credentials are tokens whose hashes the `access` domain stores. Identities are
cached until any user or token changes, so a revocation takes effect immediately. A JWT has the rights of the
login that issued it, until either expires.
"""

from __future__ import annotations

import hmac
from collections.abc import Callable, Sequence
from functools import cached_property
from typing import TYPE_CHECKING

import msgspec

from raftos.launcher import layout
from raftos.member.policy import roles
from raftos.member.rotation import usage
from raftos.rpc.base import HOLDER, Identity
from raftos.security import keys
from raftos.state.domains.access import Credential, Origin
from raftos.state.domains.access.grants import ADMIN_GRANTS, DEFAULT_GRANTS, Grants, Mode
from raftos.state.domains.access.policies import ANONYMOUS
from raftos.state.domains.tasks import Spec, name_of
from raftos.state.domains.tasks.owners import TaskCredential

if TYPE_CHECKING:
    from raftos.security.jwt import Signer

MAX_CACHED = 10_000

Find = Callable[[str], Credential | None]


class Credentials:
    """Verifies credentials, and caches their identities.

    `secrets` are the cluster secrets, the current one first; `find` looks up a token by its id. With
    `accept_secret`, a secret in hex is an administrator's token, as in the first release. Set it only without
    TLS, where every listener is on loopback.
    """

    def __init__(
        self,
        secrets: Sequence[bytes] = (),
        find: Find = lambda _id: None,
        *,
        find_task: Callable[[int, bool], TaskCredential | None] = lambda _task, _launcher: None,
        grants_of: Callable[[str], Grants] = lambda _principal: DEFAULT_GRANTS,
        has_named_scope: Callable[[], bool] = lambda: False,
        ahead_ms: Callable[[], int] = lambda: 0,
        now_ms: Callable[[], int] = lambda: 0,
        cluster: str = "",
        accept_secret: bool = False,
    ) -> None:
        self._accepts_secret = accept_secret
        self._derive_from(secrets)
        self.uses = usage.UsageRecorder(now_ms)
        self._find = find
        self.find_task = find_task
        self.pin = keys.PLAIN
        self.authorities_pem = ""
        """The CAs of the secrets; empty without TLS."""
        self.grants_of = grants_of
        """Returns the permissions that access policies currently grant to a user or token."""
        self.has_named_scope = has_named_scope
        """Returns whether delegated credentials read only the secrets that they name."""
        self._grants: dict[str, Grants] = {}
        self.cluster = cluster
        """The cluster's name, which is the audience of its JWTs."""
        self.ahead_ms = ahead_ms
        """Returns how far wall clocks are ahead of the cluster's replicated clock."""
        self._identities: dict[str, Identity] = {}
        self._signers: dict[str, tuple[Identity, tuple[str, ...]]] = {}
        self._by_id: dict[str, Identity] = {}
        self._refreshed: dict[Identity, Identity] = {}
        self.changes = -1
        """The state's count of access changes, which the cached identities reflect."""
        self._listeners: list[Callable[[], object]] = []

    def _derive_from(self, secrets: Sequence[bytes]) -> None:
        """Store the cluster secrets, and derive their ids and the administrator's tokens."""
        self.secrets = tuple(secrets)
        self.secret_ids = tuple(map(keys.secret_id, secrets))
        self.is_rotating = len(set(secrets)) > 1
        self._legacy_tokens = [secret.hex() for secret in secrets if self._accepts_secret]
        self._administrators = [keys.administrator(secret).secret for secret in secrets]

    def replace_secrets(self, secrets: Sequence[bytes]) -> None:
        """End every credential that was derived from another secret than these."""
        self._derive_from(secrets)
        vars(self).pop("signer", None)
        self._invalidate()

    def find(self, token_id: str) -> Credential | None:
        """Return a stored token, unless it has ended with a former cluster secret."""
        return None if keys.has_lost_secret(token_id, self.secrets) else self._find(token_id)

    def note_use(self, kind: str, name: str, *, is_old: bool) -> None:
        """During a rotation, record which secret a verified credential comes from."""
        if self.is_rotating:
            self.uses.note(kind, name, is_old=is_old)

    def note_pin(self, token: str, token_id: str, *, follows_links: bool) -> None:
        """Record whether the token of a raftos client names the current CA."""
        if not token.startswith("raftos_") or token.startswith(f"raftos_{keys.PLAIN}_"):
            return
        is_old = not token.startswith(f"raftos_{self.pin}_")
        self.uses.note(usage.PIN, token_id, is_old=is_old)
        self.uses.note(usage.CLIENT, token_id, is_old=is_old and not follows_links)

    def with_certificate(self, who: Identity, issuer: str) -> Identity | None:
        """Record the use of an etcd client's certificate. None if its CA was retired since the handshake."""
        is_old = issuer != self._client_authority_name
        if is_old and not self.is_rotating:
            return None
        self.note_use(usage.CERTIFICATE, who.token, is_old=is_old)
        return self._of_secret(who, is_old=is_old)

    def _of_secret(self, who: Identity, *, is_old: bool) -> Identity:
        """Return the identity, marked with the old cluster secret if its credential is derived from that."""
        return msgspec.structs.replace(who, old_secret=self.secret_ids[-1]) if is_old else who

    @cached_property
    def _client_authority_name(self) -> str:
        from raftos.security.certificates import ClientAuthority  # Slow to import.

        return ClientAuthority(self.secrets[0]).name

    def sample_uses(self) -> None:
        """Clear the cached identities, so that the next use of each token is verified and recorded."""
        self._identities.clear()

    def on_change(self, listener: Callable[[], object]) -> None:
        """Register `listener` to be called when previously resolved identities may have become invalid."""
        self._listeners.append(listener)

    def note(self, changes: int) -> None:
        """Clear the identity caches and notify the listeners if users or tokens changed since the last call.

        `changes` is the state's running count of access changes.
        """
        if changes != self.changes:
            self.changes = changes
            self._invalidate()

    def _invalidate(self) -> None:
        """Clear all cached identities and grants, and notify the listeners."""
        self._identities.clear()
        self._by_id.clear()
        self._refreshed.clear()
        self._grants.clear()
        self._signers.clear()
        for listener in self._listeners:
            listener()

    def identify(self, token: str) -> Identity | None:
        """Return the identity of a token, or None if this member does not recognize it."""
        cached = self._identities.get(token)
        if cached is None and (cached := self._verify(token)) is not None:
            if len(self._identities) >= MAX_CACHED:
                self._identities.clear()
            self._identities[token] = cached
        return cached

    def of_token(self, token_id: str) -> Identity | None:
        """Return the identity of a stored token, without checking its secret."""
        if token_id not in self._by_id and (found := self.find(token_id)) is not None:
            self._by_id[token_id] = self._identity(found, token_id)
        return self._by_id.get(token_id)

    def refresh(self, who: Identity) -> Identity | None:
        """Return `who` with its current role and permissions, or None if its token expired or was revoked."""
        current = self._refreshed.get(who)
        if current is None:
            current = self._read_again(who)
            if len(self._refreshed) >= MAX_CACHED:
                self._refreshed.clear()
            if current is not None:
                self._refreshed[who] = current
        return current

    def _read_again(self, who: Identity) -> Identity | None:
        """Look up the caller's current role and grants in the state; None if its credential has ended."""
        if who.old_secret and who.old_secret not in self.secret_ids:
            return None
        if who.invitation and self.find(who.invitation) is not None:
            return None
        if who.attempt is not None:
            current = self._task_identity(who.attempt[0], launcher=who.is_launcher_token)
            if current is None or current.attempt != who.attempt:
                return None
            return msgspec.structs.replace(
                current, old_secret=who.old_secret, address=who.address, connection=who.connection
            )
        if not who.token:
            return self.with_grants(who) if who.principal == ANONYMOUS or who.by_jwt else who
        if (found := self.find(who.token)) is None:
            return None
        # A rotation shortens the life of a secret.
        expires_ms = min(filter(None, (who.expires_ms, found.expires_ms)), default=None)
        return self.with_grants(
            msgspec.structs.replace(who, role=found.role, is_limited=found.is_limited, expires_ms=expires_ms)
        )

    def with_grants(self, who: Identity) -> Identity:
        """Return `who` with the permissions that access policies currently grant it. Raises NotReady."""
        grants = self._grants.get(who.principal)
        if grants is None:
            grants = self._grants[who.principal] = self.grants_of(who.principal)
        if grants is ADMIN_GRANTS and who.role != "admin":
            # An admin's token that is limited to a lower role must not inherit access to every secret.
            grants = DEFAULT_GRANTS
        if (who.by_jwt and who.secrets) or (who.is_delegated and self.has_named_scope()):
            grants = msgspec.structs.replace(grants, named_secrets=who.secrets or frozenset())
        return msgspec.structs.replace(who, grants=grants)

    def task_token(self, task: int, fencing_token: int, principal: str, *, launcher: bool = False) -> str:
        """Return the API token for one run of a task, or for its job launcher."""
        subject = _subject(principal, launcher=launcher)
        return str(keys.task_credential(self.secrets[0], self.pin, task, fencing_token, subject))

    def task_tokens(self, task: int, fencing_token: int, spec: Spec, origin: Origin | None) -> dict[str, str]:
        """Return the tokens of one run of a task, by the name of their variable."""
        tokens = {}
        if origin and spec.access:
            tokens[layout.ACCESS_VARIABLE] = self.task_token(task, fencing_token, origin.principal)
        if origin and spec.has_launcher_token:
            tokens[layout.TOKEN_VARIABLE] = self.task_token(
                task, fencing_token, origin.principal, launcher=True
            )
        return tokens

    def transfer_keys(self, folder: str) -> list[bytes]:
        """Return the keys for the files of one volume move, one for each cluster secret."""
        return [keys.derive(secret, f"raftos transfer {folder}", 32) for secret in self.secrets]

    def _task_identity(self, task: int, *, launcher: bool) -> Identity | None:
        """Return the identity of a task's running attempt or of its launcher, or None if it has none."""
        found = self.find_task(task, launcher)
        if found is None:
            return None
        named = frozenset((*found.spec.secrets.values(), *found.spec.secret_files.values()))
        owner = self._identity(found.rights, "")
        who = self.with_grants(
            msgspec.structs.replace(
                owner, attempt=(task, found.fencing_token), secrets=named, is_launcher_token=launcher
            )
        )
        if found.grants:
            return _as_launcher(msgspec.structs.replace(who, grants=found.grants), found.spec, task)
        return _as_launcher(who, found.spec, task) if launcher else who

    def _verify_task_credential(self, credential: keys.Credential) -> Identity | None:
        """Return the identity of a task's or launcher's credential, or None if it is invalid."""
        task = keys.task_in(credential)
        for launcher in (False, True):
            who = None if task is None else self._task_identity(task, launcher=launcher)
            if who is not None and who.attempt is not None:
                subject = _subject(who.principal, launcher=launcher)
                expected = [
                    keys.task_credential(each, "", *who.attempt, subject).secret for each in self.secrets
                ]
                # Only the program's own token shows whether the program follows a rotation.
                name = "" if launcher else usage.attempt_name(*who.attempt)
                if self._matches(credential.secret, expected, usage.ATTEMPT, name):
                    is_old = not hmac.compare_digest(credential.secret, expected[0])
                    return self._of_secret(who, is_old=is_old)
        return None

    def _matches(self, given: str, expected: Sequence[str], kind: str, name: str) -> bool:
        """Compare a credential with what each cluster secret gives, and record its use."""
        for position, each in enumerate(expected):
            if hmac.compare_digest(given, each):
                self.note_use(kind, name, is_old=position > 0)
                return True
        return False

    def s3_keys(self, login: str) -> tuple[str, str]:
        """Derive the S3 access key and secret key of a login, given the id of its token."""
        return keys.access_key(login), keys.s3_secret(self.secrets[0], login)

    def signing(self, access_key: str) -> tuple[Identity, tuple[str, ...]] | None:
        """Return the identity of an S3 access key and its valid secret keys, or None if it is unknown."""
        cached = self._signers.get(access_key)
        if cached is None and (login := keys.login_of(access_key)) is not None:
            found = None if login == keys.ADMINISTRATOR else self.find(login)
            if found is None and login != keys.ADMINISTRATOR:
                return None
            who = self._identity(found, login) if found else HOLDER
            if len(self._signers) >= MAX_CACHED:
                self._signers.clear()
            cached = who, tuple(keys.s3_secret(secret, login) for secret in self.secrets)
            self._signers[access_key] = cached
        return cached

    @cached_property
    def signer(self) -> Signer:
        """The JWT signer, created on first use."""
        from raftos.security.jwt import (
            Signer,
        )  # Imported lazily for a faster start: most members never handle a JWT.

        return Signer(self.secrets)

    def may_be_new(self, token: str) -> bool:
        """Whether an unknown token is well-formed, and so may be in log entries not yet applied here."""
        return keys.read(token) is not None or ("." in token and self.signer.read(token) is not None)

    def code(self, login: str, request_id: bytes) -> str:
        """Create a single-use code that logs a browser in as the token with the id `login`."""
        return keys.code(self.secrets[0], login, request_id)

    def read_code(self, text: str) -> tuple[str, bytes] | None:
        """Return a login code's token id and request id, or None if this cluster did not issue it."""
        found = (keys.read_code(text, secret) for secret in self.secrets)
        return next((each for each in found if each is not None), None)

    def _verify(self, token: str) -> Identity | None:
        """Return the identity of a credential of any kind, bypassing the cache; None if it is invalid."""
        credential = keys.read(token)
        if credential is None:
            return self._verify_jwt(token) if "." in token else self._verify_legacy(token)
        if credential.id == keys.ADMINISTRATOR:
            return self._verify_administrator(credential.secret, self._administrators)
        for secret in self.secrets:
            if (until_s := keys.invited_until_s(credential, secret)) is not None:
                # An invitation (join) token has a stored record only if it was revoked.
                if self.find(credential.id) is not None:
                    return None
                expires_ms = until_s * 1000 - self.ahead_ms()
                return Identity("invitation", "member", expires_ms=expires_ms, invitation=credential.id)
        found = self.find(credential.id)
        if found is None or not hmac.compare_digest(found.hash, keys.hashed(credential)):
            return self._verify_task_credential(credential)
        return self._identity(found, credential.id)

    def _identity(self, found: Credential, login: str) -> Identity:
        """Build the identity of the stored token `login`, with its current grants."""
        who = Identity(found.name, found.role, login, found.expires_ms, principal=found.principal)
        return self.with_grants(
            msgspec.structs.replace(who, is_personal=found.is_personal, is_limited=found.is_limited)
        )

    def _verify_legacy(self, token: str) -> Identity | None:
        """Accept a cluster secret in hex as the administrator's token, if that is enabled."""
        return self._verify_administrator(token, self._legacy_tokens) if token.isascii() else None

    def _verify_administrator(self, given: str, expected: Sequence[str]) -> Identity | None:
        """Return the administrator's identity if `given` is one of `expected`, else None."""
        if not self._matches(given, expected, usage.ADMIN, keys.ADMINISTRATOR):
            return None
        return self._of_secret(HOLDER, is_old=not hmac.compare_digest(given, expected[0]))

    def _verify_jwt(self, token: str) -> Identity | None:
        """Verify a JWT, and return the current identity of the login that issued it; None if invalid."""
        claims = self.signer.read(token)
        if claims is None or claims.aud != self.cluster:
            return None
        expires_ms = claims.exp * 1000 - self.ahead_ms()
        login = HOLDER
        if claims.sid != keys.ADMINISTRATOR:
            if (found := self.find(claims.sid)) is None:
                return None
            expires_ms = min(expires_ms, found.expires_ms or expires_ms)
            login = self._identity(found, claims.sid)
        is_old = not self.signer.is_current(token)
        self.note_use(usage.JWT, claims.sid, is_old=is_old)
        login = self._of_secret(login, is_old=is_old)
        named = frozenset(claims.secrets or ())
        return self.with_grants(
            msgspec.structs.replace(login, expires_ms=expires_ms, by_jwt=True, secrets=named)
        )


def _subject(principal: str, *, launcher: bool) -> str:
    """Return the subject from which a task's credential, or its launcher's, is derived."""
    return f"launcher:{principal}" if launcher else principal


def _as_launcher(who: Identity, spec: Spec, task: int) -> Identity:
    """Limit an identity to reading the job's staged files, and to its task's outputs and checkpoints.

    The program can take this token from its launcher, so only a flow's step may read other jobs' outputs.
    """
    root = layout.root_of(spec.argv[1])
    staged = spec.argv[1].rpartition("/")[0]
    own = layout.task_folder(root, name_of(task))
    readable = {staged, own}
    permissions = roles.LAUNCHER
    if layout.AFTER_VARIABLE in spec.env:
        readable = {staged, f"{root}/runs"}
        permissions = roles.STEP_LAUNCHER

    def granted(mode: Mode, *folders: str) -> tuple[str, ...]:
        return tuple(sorted(f"files:{each}/" for each in folders if who.grants.allows(mode, "files", each)))

    grants = Grants(True, granted("read", *readable), granted("write", own), who.grants.rate)
    if inputs := spec.env.get(layout.INPUTS_VARIABLE):
        permissions |= roles.READS_INPUTS
        who = msgspec.structs.replace(who, stored_inputs=(inputs, who.grants))
    return msgspec.structs.replace(who, grants=grants, launcher_permissions=permissions)
