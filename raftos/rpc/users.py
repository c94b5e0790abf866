"""What a user has and may do: the caller's grants, tokens and password, and a user's belongings."""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec

from raftos.common.redaction import Confidential
from raftos.errors import Denied, NoQuorum, NotEnabled, NotFound, OutcomeUnknown
from raftos.rpc.access import MAX_PASSWORD_LENGTH, PASSWORD_CHECK_S
from raftos.rpc.base import Verb
from raftos.state.command import described
from raftos.state.domains.access import Name, Revoked, Token, Tokens

MAX_COUNTED = 100_000
MAX_DEPENDENT_TASKS = 10_000


class GetGrants(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Get the caller's policies and grants."""


class OwnGrants(msgspec.Struct, frozen=True):
    """What the caller can access within its role; unless `restricted`, also everything but secrets."""

    restricted: bool
    policies: list[str]
    read: Annotated[list[str], described("Grants that allow only reading, with `{user}` replaced.")]
    write: list[str]
    withheld: Annotated[list[str], described("Grants that do not apply: a removed user left data there.")]
    rate: int | None = None


class GetPermissions(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Find out what the caller's role and grants allow for one name, so that a form offers only that."""

    kind: Annotated[Literal["files", "kv", "chat", "secret"], described("The kind of the name.")]
    name: Annotated[str, described("A path, key, room or secret. It need not exist.")] = ""


class Place(msgspec.Struct, frozen=True):
    """A granted name. A path includes everything below it."""

    name: str
    is_prefix: Annotated[bool, described("Whether the grant covers all names that begin with `name`.")]
    may_write: bool


class Permissions(msgspec.Struct, frozen=True):
    may_read: bool
    may_write: bool
    places: Annotated[
        list[Place], described("The caller's names of this kind, without those that only clients manage.")
    ]


class ListOwnTokens(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """List the caller's logins and personal tokens. A personal token is named `USER:NAME`."""


class ChangePassword(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Change the caller's password, and revoke the caller's other logins. Personal tokens stay valid."""

    current: Annotated[str, described("The current password.", minLength=1, maxLength=MAX_PASSWORD_LENGTH)]
    new_hash: Annotated[
        str, described("The new password's Argon2id hash, with at most m=65536, t=3 and p=4.")
    ]


class DraftToken(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Generate a token for a client that cannot, such as a browser. It is not valid until it is created."""


class TokenDraft(Confidential, frozen=True):
    """`id` and `hash` are for `access.create_token` or `access.create_personal_token`."""

    id: str
    hash: str
    token: str


class HashPassword(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Hash a password for `access.put_user`, for a client without Argon2. Nothing is stored."""

    password: Annotated[str, described("The password.", minLength=1, maxLength=MAX_PASSWORD_LENGTH)]


class PasswordHash(msgspec.Struct, frozen=True):
    hash: str
    warning: Annotated[str | None, described("Why the password is weak.")] = None


class CheckPassword(Confidential, frozen=True, forbid_unknown_fields=True):
    """Find out whether this is a user's password. Store a changed one with `logout` in `access.put_user`."""

    name: Name
    password: Annotated[str, described("The password.", minLength=1, maxLength=MAX_PASSWORD_LENGTH)]


class PasswordCheck(msgspec.Struct, frozen=True):
    is_current: Annotated[bool, described("False too for an unknown user, or one without a password.")]


class GetBelongings(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """List what a current or removed user owns, and the data under the user's `{user}` write grants."""

    name: Name


class Belonging(msgspec.Struct, frozen=True):
    """A service, trigger, volume or ledger account; or with `is_prefix`, the data under one grant."""

    kind: str
    name: str
    count: Annotated[int, described(f"How many items the grant covers, counted up to {MAX_COUNTED}.")] = 1
    is_prefix: bool = False
    is_left: Annotated[bool, described("Whether it is from a removed user of this name.")] = False
    is_shared: Annotated[bool, described("Whether the grant overlaps with another user's.")] = False

    def __str__(self) -> str:
        return f"{self.kind}:{self.name}" if self.is_prefix else f"{self.kind} {self.name}"


class Belongings(msgspec.Struct, frozen=True):
    items: list[Belonging]
    logins: Annotated[int, described("The user's logins and personal tokens.")]
    is_removed: bool


class GetDependents(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """List what depends on the caller's token. An admin can name another token or a user."""

    user: Annotated[str, described("A user's name.")] = ""
    token: Annotated[str, described("A token's id.")] = ""


class Dependents(msgspec.Struct, frozen=True):
    """What depends on the principal of a user or token."""

    principal: str
    is_owner: Annotated[bool, described("Whether the principal ends with it, unlike with a login.")]
    is_caller: Annotated[bool, described("Whether the caller acts for this principal.")]
    is_admin: bool = False
    tasks: Annotated[list[str], described(f"Up to {MAX_DEPENDENT_TASKS} unfinished submissions.")] = []
    left_tasks: Annotated[list[str], described("The running submissions of removed users of this name.")] = []
    items: list[Belonging] = []
    logins: Annotated[int, described("The user's logins and personal tokens.")] = 0
    created: Annotated[list[Token], described("For admins: the tokens that it or those tokens created.")] = []
    has_created_caller: Annotated[bool, described("Whether the caller's token is one of them.")] = False
    unattributed: Annotated[int, described("For admins: how many tokens have no recorded creator.")] = 0
    left_by_tokens: Annotated[
        list[Belonging], described("The data of former tokens with this user name.")
    ] = []
    replaced: Annotated[
        dict[str, str],
        described("The ids in `created` that denote only a replaced secret, each with the id of its token."),
    ] = {}


class PlanHandover(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Find out what a user needs to take over what removed users of a name left. It changes nothing."""

    name: Name
    heir: Name
    with_current: Annotated[bool, described("Include what the current user of that name has.")] = False


class HandoverPlan(msgspec.Struct, frozen=True):
    grants: Annotated[list[str], described("The write grants to add to the policy `from-NAME`.")]
    obstacles: Annotated[list[str], described("Why work would stop under the heir, with the remedies.")]


GRANTS = Verb(name="login.grants", request=GetGrants, answer=OwnGrants, method="GET")
PERMISSIONS = Verb(name="login.permissions", request=GetPermissions, answer=Permissions, method="GET")
OWN_TOKENS = Verb(
    name="login.tokens", request=ListOwnTokens, answer=Tokens, method="GET", raises=(Denied, NoQuorum)
)
PASSWORD = Verb(
    name="login.password",
    request=ChangePassword,
    answer=Revoked,
    attempt_timeout_s=PASSWORD_CHECK_S,
    raises=(Denied, NotEnabled, NoQuorum, OutcomeUnknown),
)
BELONGINGS = Verb(
    name="access.belongings",
    request=GetBelongings,
    answer=Belongings,
    method="GET",
    raises=(NotFound, NotEnabled, NoQuorum),
)
DEPENDENTS = Verb(
    name="login.dependents",
    request=GetDependents,
    answer=Dependents,
    method="GET",
    raises=(Denied, NotEnabled, NoQuorum),
)
PLAN_HANDOVER = Verb(
    name="access.plan_handover",
    request=PlanHandover,
    answer=HandoverPlan,
    method="GET",
    raises=(NotFound, NotEnabled, NoQuorum),
)
DRAFT_TOKEN = Verb(name="login.draft_token", request=DraftToken, answer=TokenDraft)
HASH_PASSWORD = Verb(
    name="access.hash_password", request=HashPassword, answer=PasswordHash, attempt_timeout_s=PASSWORD_CHECK_S
)
CHECK_PASSWORD = Verb(
    name="access.check_password",
    request=CheckPassword,
    answer=PasswordCheck,
    attempt_timeout_s=PASSWORD_CHECK_S,
    raises=(NoQuorum,),
)

VERBS = (
    GRANTS,
    PERMISSIONS,
    OWN_TOKENS,
    PASSWORD,
    BELONGINGS,
    DEPENDENTS,
    PLAN_HANDOVER,
    DRAFT_TOKEN,
    HASH_PASSWORD,
    CHECK_PASSWORD,
)
