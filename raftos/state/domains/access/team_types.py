"""Commands, queries and results of teams.

A team is a principal, `team:NAME`, with the role `user`. It owns one name in every namespace, and the work
that is submitted for it. Membership adds the team's grants to a user's own.

| rank     | may                                                                   |
|----------|-----------------------------------------------------------------------|
| `reader` | read the team's data and work, except its secrets                     |
| `member` | also write, use its secrets, and submit and control its work          |
| `owner`  | also manage its members and tokens, and purge its folder              |
"""

from __future__ import annotations

import re
from typing import Annotated, ClassVar, Literal

import msgspec

from raftos.errors import InvalidInput
from raftos.levels import TEAM_OWNERS_SINCE
from raftos.state.command import Answers, Command, Query, described
from raftos.state.domains.access.rotation_types import RotateToken
from raftos.state.domains.access.types import (
    MAX_ID_BYTES,
    MAX_NAME_BYTES,
    CreateToken,
    Name,
    OriginField,
    Token,
    TokenId,
)
from raftos.state.features import since
from raftos.state.limits import check_count, check_name, shown

MAX_TEAMS = 1_000
"""As many as there can be users."""
MAX_TEAM_TOKENS = 100
"""Owners need no admin for a token, so one team must not be able to use up the cluster's quota."""
MAX_FIRST_OWNERS = 16
"""Bounds the rows of one command; `team add` adds more."""
RESERVED_NAMES = frozenset(
    {"home", "lock", "tls", "raftos", "cluster", "anonymous", "etcd", "invitation"}
    | {"viewer", "user", "operator", "admin", "member", "agent"}
)
"""Prefixes that others can read or write, and names under which raftos itself or an unnamed token acts."""
_TEAM_NAME = re.compile("(?!.*--)[a-z0-9][a-z0-9-]{1,61}[a-z0-9]")
"""Valid as the name of a bucket and of a service. `--` ends a team's name inside another name."""

Rank = Literal["reader", "member", "owner"]
TeamName = Annotated[str, described("The team's name.", minLength=3, maxLength=63, examples=["lab"])]
TeamField = Annotated[
    str | msgspec.UnsetType,
    described("The team that owns the work, instead of the caller."),
    since(TEAM_OWNERS_SINCE),
]
"""The type of the field `team` of a command that creates work."""


def check_team_name(name: str) -> None:
    if not _TEAM_NAME.fullmatch(name):
        raise InvalidInput(
            f"invalid team name {shown(name)}: use 3 to 63 lower-case letters, digits and single hyphens, "
            "with no hyphen at either end"
        )


def check_team_field(team: str | msgspec.UnsetType) -> None:
    if team is not msgspec.UNSET:
        check_team_name(team)


def team_prefix(name: str) -> str:
    """Return the name of the team that a room, service or trigger would belong to by its name."""
    return name.partition("--")[0]


def team_data_grants(team: str) -> tuple[str, ...]:
    """Return the write grants for the names that a team's members choose."""
    return (
        f"files:/{team}", f"kv:{team}/", f"kv:lock/{team}/", f"etcd:/{team}/", f"secret:{team}/",
        f"chat:{team}", f"chat:{team}--*", f"service:{team}$", f"service:{team}--", f"trigger:{team}$",
        f"trigger:{team}--",
    )  # fmt: skip


def team_job_grants(team: str) -> tuple[str, ...]:
    """Return the write grants for what clients store about a team's jobs and flows."""
    return (f"files:/.jobs/{team}", f"kv:.jobs/{team}/", f"kv:.flows/{team}/")


class CreateTeam(Command, frozen=True, tag="access.create_team"):
    """Create a team.

    Rejected with `conflict` if its name is taken or has data, or while a principal has the former default
    policy; with `not_found` for an unknown owner, and with `limit_reached`.
    """

    since: ClassVar[int] = TEAM_OWNERS_SINCE

    name: TeamName
    owners: Annotated[tuple[Name, ...], described("The users who manage it.", maxItems=MAX_FIRST_OWNERS)] = ()
    adopt: Annotated[bool, described("Give the team the data that its name already has.")] = False

    def validate(self) -> None:
        check_team_name(self.name)
        if self.name in RESERVED_NAMES:
            raise InvalidInput(f"raftos uses the name {self.name}; choose another for the team")
        check_count("owners", len(self.owners), 0, MAX_FIRST_OWNERS)
        for owner in self.owners:
            check_name("owner", owner, MAX_NAME_BYTES)


class RemoveTeam(Command, frozen=True, tag="access.remove_team"):
    """Remove a team and its tokens. Rejected with `not_found`, and `conflict` while it has data or work."""

    since: ClassVar[int] = TEAM_OWNERS_SINCE

    name: TeamName

    def validate(self) -> None:
        check_team_name(self.name)


class AddMember(Command, frozen=True, tag="access.add_member"):
    """Add a user to a team, or change the user's rank. For the team's owners and admins.

    Rejected with `not_found`, `denied`, `limit_reached`, and `conflict` if the last owner would step down.
    """

    since: ClassVar[int] = TEAM_OWNERS_SINCE

    team: TeamName
    user: Name
    rank: Annotated[Rank, described("What the user may do in the team.")] = "member"
    origin: OriginField = msgspec.UNSET

    def validate(self) -> None:
        check_team_name(self.team)
        check_name("user", self.user, MAX_NAME_BYTES)


class RemoveMember(Command, frozen=True, tag="access.remove_member"):
    """Remove a user from a team. For the team's owners and admins.

    Rejected with `not_found`, `denied`, and `conflict` if the last owner would leave.
    """

    since: ClassVar[int] = TEAM_OWNERS_SINCE

    team: TeamName
    user: Name
    origin: OriginField = msgspec.UNSET

    def validate(self) -> None:
        AddMember(self.team, self.user).validate()


class CreateTeamToken(Command, frozen=True, tag="access.create_team_token"):
    """Create a token that has only a team's grants, and whose work is the team's. For its owners and admins.

    Rejected with `not_found`, `denied`, `limit_reached`, and `conflict` when the id is taken.
    """

    since: ClassVar[int] = TEAM_OWNERS_SINCE

    team: TeamName
    id: TokenId
    hash: Annotated[str, described("The SHA-256 of the token's secret, as 64 hexadecimal digits.")]
    name: Annotated[str, described("What it is for. It is stored as `TEAM--NAME`.", minLength=1)]
    role: Annotated[Literal["viewer", "user"], described("A viewer is a reader, and a user a member.")] = (
        "viewer"
    )
    ttl_ms: Annotated[int | None, described("The lifetime; null: until it is revoked.", minimum=1)] = None
    origin: OriginField = msgspec.UNSET

    def as_token(self) -> CreateToken:
        """Return the token itself. Its name keeps an owner from acting under another principal's."""
        name = f"{self.team}--{self.name.removeprefix(f'{self.team}--')}"
        creator = self.origin.principal if self.origin else msgspec.UNSET
        return CreateToken(
            self.id, self.hash, name, self.role, ttl_ms=self.ttl_ms, policies=(), creator=creator
        )

    def validate(self) -> None:
        check_team_name(self.team)
        check_name("name", self.name, MAX_NAME_BYTES)
        self.as_token().validate()


class RotateTeamToken(RotateToken, frozen=True, tag="access.rotate_team_token"):
    """Give a token of a team that the caller owns a new secret, as `access.rotate_token` does."""

    since: ClassVar[int] = TEAM_OWNERS_SINCE


class RevokeTeamToken(Command, frozen=True, tag="access.revoke_team_token"):
    """Revoke a token of a team that the caller owns. Its work continues. Rejected with `not_found`."""

    since: ClassVar[int] = TEAM_OWNERS_SINCE

    id: TokenId
    origin: OriginField = msgspec.UNSET

    def validate(self) -> None:
        check_name("id", self.id, MAX_ID_BYTES)


class ListTeams(Query, frozen=True, tag="access.teams"):
    """The caller's teams by name; for an admin, all teams."""

    min_level: ClassVar[int] = TEAM_OWNERS_SINCE

    name: Annotated[str, described("Only the team of this name.")] = ""


class TeamMembership(msgspec.Struct, frozen=True):
    team: str
    rank: Rank


class TeamMember(msgspec.Struct, frozen=True):
    user: str
    rank: Rank


class TeamToken(msgspec.Struct, frozen=True):
    id: str
    name: str
    role: str
    exposed_to: Annotated[
        list[str], described("The former members who could have copied it. A rotation clears the list.")
    ] = []


class Team(msgspec.Struct, frozen=True):
    """A team with its members and tokens, and the policies that an admin has attached to it."""

    name: str
    members: list[TeamMember]
    tokens: list[TeamToken]
    policies: list[str]


class Teams(msgspec.Struct, frozen=True):
    items: list[Team]


TEAM_ANSWERS: Answers = {
    CreateTeam: Team,
    RemoveTeam: Team,
    AddMember: Team,
    RemoveMember: Team,
    CreateTeamToken: Token,
    RotateTeamToken: Token,
    RevokeTeamToken: Token,
    ListTeams: Teams,
}
