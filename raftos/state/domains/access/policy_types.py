"""Commands, queries and results of access policies."""

from __future__ import annotations

import re
from collections import Counter
from typing import Annotated, ClassVar

import msgspec

from raftos.errors import InvalidInput, TooLarge
from raftos.levels import (
    ACCESS_CONDITIONS_SINCE,
    COMPACT_GRANT_SINCE,
    FAIR_SHARE_SINCE,
    POLICIES_SINCE,
    POLICY_UPDATES_SINCE,
    PRIVATE_SINCE,
    TEAM_OWNERS_SINCE,
)
from raftos.state.command import Answers, Command, Query, described
from raftos.state.compat.messages import reworded
from raftos.state.domains.access.grants import Mode, canonical, check_grant, parse_resource
from raftos.state.domains.access.limit_types import PolicyLimits
from raftos.state.features import since
from raftos.state.limits import check_count, check_name, check_number, shown

POLICIES = "access.policies"
MAX_POLICIES = 1_000
MAX_GRANTS = 256
MAX_POLICY_BYTES = 16 * 1024
MAX_ATTACHED = 16
MAX_RATE = 1_000_000
MAX_PRINCIPAL_BYTES = 80
UNRESTRICTED = "unrestricted"
"""The built-in policy: everything that the role allows, except secrets."""
PERSONAL = "personal"
PERSONAL_GRANTS = (
    "kv:{user}/", "kv:lock/{user}/", "kv:.flows/{user}/", "kv:.jobs/{user}/", "etcd:/{user}/",
    "files:/home/{user}", "files:/.jobs/{user}", "secret:{user}/", "ledger:{user}/",
    "service:{user}--", "trigger:{user}--", "tasks",
)  # fmt: skip
"""The write grants of the built-in policy `personal`. A stored policy of that name replaces it."""
PERSONAL_ROOMS = ("chat:{user}", "chat:{user}--*")
"""What `personal` also grants from `PRIVATE_SINCE` on."""
PROGRAM_POLICIES = {"gateway": ("service:", "secret:tls/"), "monitor": ("service:", "trigger:")}
"""The read grants of the built-in policies for the HTTP gateway and for Prometheus, from `PRIVATE_SINCE` on.

A stored policy of such a name replaces it.
"""
_NAME = re.compile("[A-Za-z0-9][A-Za-z0-9._-]{0,63}")

PolicyName = Annotated[str, described("The policy's name.", minLength=1, maxLength=64, examples=["team-a"])]
PrincipalName = Annotated[str, described("`user:NAME`, `team:NAME` or `token:ID`.", examples=["user:ann"])]
Grant = Annotated[str, described("`KIND:PATTERN`, `tasks` or `compact`.", examples=["kv:team-a/"])]


def personal_grants(user: str, level: int) -> tuple[str, ...]:
    """Return a user's grants under the built-in `personal`, without any that would reach other users."""
    unsafe: tuple[str, ...] = ()
    if user in {"lock", ".flows"} or (user == ".jobs" and level >= PRIVATE_SINCE):
        unsafe = ("kv:{user}/",)
    elif user in {".", ".."}:
        unsafe = ("files:",)
    elif "--" in f"{user}-":  # `ann--` also covers `ann--x--` and `ann---`.
        unsafe = ("service:", "trigger:", "chat:")
    grants = PERSONAL_GRANTS + (PERSONAL_ROOMS if level >= PRIVATE_SINCE else ())
    return tuple(each for each in grants if not each.startswith(unsafe))


def heir_policy(user: str) -> str:
    """Return the name of the policy that grants a removed user's data to another user."""
    return re.sub("[^A-Za-z0-9._-]", "_", f"from-{user}")[:64]


def check_policy_name(name: str) -> None:
    if not _NAME.fullmatch(name):
        raise InvalidInput(
            f"invalid policy name {shown(name)}: use a letter or digit, then up to 63 of these or `._-`"
        )


def _check_editable(name: str) -> None:
    """Raise InvalidInput unless this is a valid name of a policy that may be changed."""
    check_policy_name(name)
    if name == UNRESTRICTED:
        raise InvalidInput(f"the policy {UNRESTRICTED} is built in, and cannot be changed or removed")


def _check_principal(principal: str) -> None:
    check_name("principal", principal, MAX_PRINCIPAL_BYTES)
    if not principal.startswith(("user:", "team:", "token:")):
        raise InvalidInput(
            reworded(
                "principal_kind",
                "the principal {principal} must be user:NAME, team:NAME or token:ID",
                principal=shown(principal),
            )
        )


def _check_attachment(command: AttachPolicy | DetachPolicy) -> None:
    check_policy_name(command.name)
    _check_principal(command.principal)


def _attachment_level(command: AttachPolicy | DetachPolicy) -> int:
    return TEAM_OWNERS_SINCE if command.principal.startswith("team:") else POLICIES_SINCE


class PolicyContents(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """What `access.set_policy` replaces, as `access.policies` lists it."""

    read: tuple[str, ...] = ()
    write: tuple[str, ...] = ()
    rate: int | None = None


class SetPolicy(Command, frozen=True, tag="access.set_policy"):
    """Create or replace a policy.

    Rejected with `limit_reached` when there are too many, and with `conflict` when `expect` does not hold.
    """

    since: ClassVar[int] = POLICIES_SINCE

    name: PolicyName
    read: Annotated[tuple[Grant, ...], described("Read-only grants.", maxItems=MAX_GRANTS)] = ()
    write: Annotated[tuple[Grant, ...], described("Read and write grants.", maxItems=MAX_GRANTS)] = ()
    rate: Annotated[
        int | None,
        described("Requests per second for each principal on each member.", minimum=1, maximum=MAX_RATE),
    ] = None
    expect: Annotated[
        PolicyContents | msgspec.UnsetType | None,
        described("Only if the policy now has these contents; null: only if it does not exist."),
        since(ACCESS_CONDITIONS_SINCE),
    ] = msgspec.UNSET

    def value_level(self) -> int:
        return COMPACT_GRANT_SINCE if "compact" in self.write else POLICIES_SINCE

    def validate(self) -> None:
        _check_editable(self.name)
        check_count("grants", len(self.read) + len(self.write), 0, MAX_GRANTS)
        for grant in self.read:
            check_grant(grant, "read")
        for grant in self.write:
            check_grant(grant, "write")
        if len("".join(self.read + self.write).encode()) > MAX_POLICY_BYTES:
            raise TooLarge(f"the grants of a policy are limited to {MAX_POLICY_BYTES} bytes; split it")
        if self.rate is not None:
            check_number("rate", self.rate, 1, MAX_RATE)


class UpdatePolicy(Command, frozen=True, tag="access.update_policy"):
    """Change the named grants or the rate of a policy, and keep the rest.

    Rejected with `not_found` for an unknown policy or a grant to remove that it does not have, and with
    `limit_reached`.
    """

    since: ClassVar[int] = POLICY_UPDATES_SINCE

    name: PolicyName
    read: Annotated[tuple[Grant, ...], described("Grants to add as read-only.", maxItems=MAX_GRANTS)] = ()
    write: Annotated[tuple[Grant, ...], described("Grants to add as writable.", maxItems=MAX_GRANTS)] = ()
    remove: Annotated[tuple[Grant, ...], described("Grants to remove.", maxItems=MAX_GRANTS)] = ()
    rate: Annotated[
        int | None,
        described(
            "Requests per second; 0 removes the limit, and null keeps it.", minimum=0, maximum=MAX_RATE
        ),
    ] = None

    def validate(self) -> None:
        SetPolicy(self.name, self.read, self.write, self.rate or None).validate()
        SetPolicy(self.name, write=self.remove).validate()
        lists = (self.read, self.write, self.remove)
        named = [grant for each in lists for grant in dict.fromkeys(map(canonical, each))]
        for grant, count in Counter(named).items():
            if count > 1:
                raise InvalidInput(f"name the grant {shown(grant)} in only one of read, write and remove")


class SetLimits(Command, frozen=True, tag="access.set_limits"):
    """Replace the limits of a policy, which may be built in. Rejected with `not_found`."""

    since: ClassVar[int] = FAIR_SHARE_SINCE

    name: PolicyName
    limits: Annotated[PolicyLimits, described("The limits for each of its principals.")]

    def validate(self) -> None:
        check_policy_name(self.name)
        self.limits.validate()


class RemovePolicy(Command, frozen=True, tag="access.remove_policy"):
    """Remove a policy. Rejected with `not_found`, and with `conflict` while it is attached or the default."""

    since: ClassVar[int] = POLICIES_SINCE

    name: PolicyName

    def validate(self) -> None:
        _check_editable(self.name)


class AttachPolicy(Command, frozen=True, tag="access.attach_policy"):
    """Attach a policy to a team, or to a user or token, to which the default policy then no longer applies.

    Rejected with `not_found`, `limit_reached`, and `conflict` for a role that policies do not affect.
    """

    since: ClassVar[int] = POLICIES_SINCE

    name: PolicyName
    principal: PrincipalName

    validate = _check_attachment
    value_level = _attachment_level


class DetachPolicy(Command, frozen=True, tag="access.detach_policy"):
    """Detach a policy. Detaching the last one leaves no access. Rejected with `not_found`."""

    since: ClassVar[int] = POLICIES_SINCE

    name: PolicyName
    principal: PrincipalName

    validate = _check_attachment
    value_level = _attachment_level


class SetDefaultPolicy(Command, frozen=True, tag="access.default_policy"):
    """Choose the policy of users and tokens that never had one attached. Rejected with `not_found`."""

    since: ClassVar[int] = POLICIES_SINCE

    name: PolicyName

    def validate(self) -> None:
        check_policy_name(self.name)


class ListPolicies(Query, frozen=True, tag="access.policies"):
    """All policies by name, and the principals that they are attached to."""

    min_level: ClassVar[int] = POLICIES_SINCE


class CheckAccess(Query, frozen=True, tag="access.check"):
    """Whether a principal's role and policies allow an access. `not_found` for an unknown principal."""

    min_level: ClassVar[int] = POLICIES_SINCE

    principal: PrincipalName
    resource: Annotated[str, described("`KIND:NAME`, or `tasks`.", examples=["kv:team-a/config"])]
    mode: Annotated[Mode, described("The kind of access.")] = "read"

    def validate(self) -> None:
        _check_principal(self.principal)
        parse_resource(self.resource)


class AccessPolicy(msgspec.Struct, frozen=True):
    """A named set of grants. `principals` and `limits` are filled only in lists."""

    name: str
    read: tuple[str, ...] = ()
    write: tuple[str, ...] = ()
    rate: int | None = None
    principals: tuple[str, ...] = ()
    limits: PolicyLimits | msgspec.UnsetType = msgspec.UNSET


class AccessPolicies(msgspec.Struct, frozen=True):
    """All policies, and the name of the default one."""

    items: list[AccessPolicy]
    default: str
    with_default: Annotated[list[str], described("The users and tokens that have the default policy.")] = []
    named_secrets: Annotated[bool, described("Whether delegated credentials read only named secrets.")] = (
        False
    )
    unconfirmed: Annotated[
        list[str], described("Those of `with_default` that still have `unrestricted`, the former default.")
    ] = []


class Attachment(msgspec.Struct, frozen=True):
    """A principal's policies. They restrict only the roles `viewer` and `user`."""

    principal: str
    role: str
    policies: list[str]


class Decision(msgspec.Struct, frozen=True):
    """The result of an access check."""

    allowed: bool
    reason: str

    def __bool__(self) -> bool:
        return self.allowed


POLICY_ANSWERS: Answers = {
    SetPolicy: AccessPolicy,
    UpdatePolicy: AccessPolicy,
    SetLimits: PolicyLimits,
    RemovePolicy: AccessPolicy,
    AttachPolicy: Attachment,
    DetachPolicy: Attachment,
    SetDefaultPolicy: AccessPolicy,
    ListPolicies: AccessPolicies,
    CheckAccess: Decision,
}
