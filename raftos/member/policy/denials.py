"""Words a denial for its caller: the names that it may use instead, and who can add it to a team."""

from __future__ import annotations

import sqlite3
from shlex import quote

from raftos.member.policy.permissions import places_of
from raftos.rpc.base import Identity
from raftos.state.domains.access import memberships, policies, team_prefix
from raftos.state.domains.access.grants import ACTIONS, MissingGrant

MAX_NAMED_GRANTS = 6
"""Enough for a user's own names and two teams'; `whoami --grants` lists all."""


def explained(db: sqlite3.Connection, who: Identity, denial: MissingGrant) -> str:
    """Return the message of a denial, with the caller's alternatives and the next step."""
    if denial.kind in ACTIONS or who.launcher_permissions:
        return denial.message
    return "; ".join(filter(None, (denial.cause, _alternatives(who, denial), _remedy(db, who, denial))))


def _alternatives(who: Identity, denial: MissingGrant) -> str:
    names = [
        f"{place.name}..." if place.is_prefix else place.name
        for place in places_of(who, denial.mode, denial.kind)
    ]
    if not names:
        return ""
    more = ", and more (`raftos whoami --grants`)" if len(names) > MAX_NAMED_GRANTS else ""
    return f"you may {denial.mode} {', '.join(names[:MAX_NAMED_GRANTS])}{more}"


def _remedy(db: sqlite3.Connection, who: Identity, denial: MissingGrant) -> str:
    team = _team_with_access(db, who, denial)
    if team is None:
        return "ask an admin for a team, or to add the grant to your policy"
    managers = memberships.managers_of(db, team)
    if who.principal.startswith("user:"):
        return f"{managers} can run `raftos team add {team} {quote(who.name)}`"
    return f"{managers} can run `raftos token create --role user --team {team}`"


def _team_with_access(db: sqlite3.Connection, who: Identity, denial: MissingGrant) -> str | None:
    """Return the team whose members have the missing grant: by its name, or one that the caller reads."""
    for team in (_team_by_name(denial), *sorted(who.grants.teams)):
        if policies.grants_of(db, f"team:{team}").allows(denial.mode, denial.kind, denial.name):
            return team
    return None


def _team_by_name(denial: MissingGrant) -> str:
    """Return the name of the team that would own the denied resource."""
    if denial.kind in {"chat", "service", "trigger"}:
        return team_prefix(denial.name)
    parts = denial.name.removeprefix("/").split("/")
    return parts[1] if len(parts) > 1 and parts[0] in {"lock", ".jobs", ".flows"} else parts[0]
