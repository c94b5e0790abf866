"""Commands for a user's own password and tokens, disabled users, reused names, and the scope of secrets."""

from __future__ import annotations

from typing import Annotated, ClassVar, Literal

import msgspec

from raftos.levels import DISABLED_USERS_SINCE, PRIVATE_SINCE, TEAMS_SINCE
from raftos.state.command import Answers, Command, Query, described
from raftos.state.domains.access.types import (
    MAX_ID_BYTES,
    MAX_NAME_BYTES,
    CreateToken,
    Name,
    OriginField,
    PutUser,
    Revoked,
    Token,
    TokenId,
    User,
    UserRole,
)
from raftos.state.limits import check_name

MAX_PERSONAL_TOKENS = 20
NAMED_SECRETS = "access.named_secrets"
"""A tally: 1 while delegated credentials read only the secrets that they name."""

SecretScope = Literal["all", "named"]


class CreatePersonalToken(Command, frozen=True, tag="access.create_personal_token"):
    """Create a token that acts for the caller, with at most this role. The caller must be a user.

    Rejected with `denied`, `conflict` when the id is taken, and `limit_reached` when there are too many.
    """

    since: ClassVar[int] = TEAMS_SINCE

    id: TokenId
    hash: Annotated[str, described("The SHA-256 of the token's secret, as 64 hexadecimal digits.")]
    name: Annotated[str, described("What the token is for.", minLength=1, maxLength=MAX_NAME_BYTES)]
    role: Annotated[UserRole, described("The token's highest role.")] = "viewer"
    ttl_ms: Annotated[int | None, described("The lifetime; null: until it is revoked.", minimum=1)] = None
    origin: OriginField = msgspec.UNSET

    def validate(self) -> None:
        CreateToken(self.id, self.hash, self.name, ttl_ms=self.ttl_ms).validate()


class RevokePersonalToken(Command, frozen=True, tag="access.revoke_personal_token"):
    """Revoke one of the caller's personal tokens or logins. Rejected with `not_found`."""

    since: ClassVar[int] = TEAMS_SINCE

    id: TokenId
    origin: OriginField = msgspec.UNSET

    def validate(self) -> None:
        check_name("id", self.id, MAX_ID_BYTES)


class SetPassword(Command, frozen=True, tag="access.set_password"):
    """Change the password of a login's user, and revoke the user's other logins. Rejected with `denied`."""

    since: ClassVar[int] = TEAMS_SINCE
    internal: ClassVar[bool] = True

    login: TokenId
    password: Annotated[str, described("The Argon2id password hash.")]

    def validate(self) -> None:
        check_name("login", self.login, MAX_ID_BYTES)
        PutUser("user", "viewer", self.password).validate()


class DisableUser(Command, frozen=True, tag="access.disable_user"):
    """Reject a user's credentials, and start none of the user's work, until `access.enable_user`.

    Rejected with `not_found`, and with `conflict` for the caller's own user.
    """

    since: ClassVar[int] = DISABLED_USERS_SINCE

    name: Name
    origin: OriginField = msgspec.UNSET

    def validate(self) -> None:
        check_name("name", self.name, MAX_NAME_BYTES)


class EnableUser(Command, frozen=True, tag="access.enable_user"):
    """Accept a disabled user's credentials again. Rejected with `not_found`."""

    since: ClassVar[int] = DISABLED_USERS_SINCE

    name: Name

    def validate(self) -> None:
        check_name("name", self.name, MAX_NAME_BYTES)


class ReleaseName(Command, frozen=True, tag="access.release_name"):
    """Let a user's `{user}` grants apply where an earlier holder of the name has no data any more.

    Rejected with `not_found`.
    """

    since: ClassVar[int] = TEAMS_SINCE

    name: Name
    inherit: Annotated[
        bool, described("Also where data remains; contracts then see the user as the earlier holder.")
    ] = False

    def validate(self) -> None:
        check_name("name", self.name, MAX_NAME_BYTES)


class ListNamedFolders(Query, frozen=True, tag="access.named_folders"):
    """The folders that users and teams get through their names, if the caller can read in them."""

    min_level: ClassVar[int] = PRIVATE_SINCE


NO_HOLDER = 0
"""The holder's number for a name that no user or team has had."""


class NamedFolder(msgspec.Struct, frozen=True):
    """A folder that a user or team gets through its name."""

    path: str
    name: str
    holder: Annotated[int, described("Which holder of the name owns the files in it. The first is 1.")]


class NamedFolders(msgspec.Struct, frozen=True):
    items: list[NamedFolder]


class SetSecretScope(Command, frozen=True, tag="access.set_secret_scope"):
    """Choose which of their owner's secrets JWTs and task credentials can use."""

    since: ClassVar[int] = TEAMS_SINCE

    scope: Annotated[SecretScope, described("`named`: they only read the secrets that they name.")]


class ScopeOfSecrets(msgspec.Struct, frozen=True):
    scope: SecretScope


USER_ANSWERS: Answers = {
    CreatePersonalToken: Token,
    RevokePersonalToken: Token,
    SetPassword: Revoked,
    DisableUser: User,
    EnableUser: User,
    ReleaseName: User,
    ListNamedFolders: NamedFolders,
    SetSecretScope: ScopeOfSecrets,
}
