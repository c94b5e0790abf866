"""Decides whether new work belongs to its submitter or to a team, and what a team's work may use."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable
from typing import NamedTuple

import msgspec

from raftos.state.command import Rejected
from raftos.state.domains.access import memberships, policies, principals
from raftos.state.domains.access.grants import Kind, Mode
from raftos.state.domains.access.team_types import team_prefix
from raftos.state.domains.access.types import Origin
from raftos.state.limits import shown

Need = tuple[Mode, Kind, str]


class WorkOwner(NamedTuple):
    name: str
    origin: Origin


def owner_of(
    db: sqlite3.Connection, caller: WorkOwner, team: str | msgspec.UnsetType | None
) -> WorkOwner | Rejected:
    """Return the owner of new work: the given team, that of a team's token, or else the caller."""
    origin = caller.origin
    name = team or memberships.team_of_token(db, origin.principal)
    if name is None:
        return caller
    if not memberships.exists(db, name):
        return memberships.missing(name)
    if principals.role_of(db, origin) != "admin" and not memberships.works_for(db, origin.principal, name):
        managers = memberships.managers_of(db, name)
        return Rejected("denied", f"only a member can run work as the team {name}; {managers} can add you")
    # The role limit gives the work of a JWT or task credential the team's delegated uid.
    return WorkOwner(name, Origin(f"team:{name}", "user" if origin.delegate else None, origin.delegate))


def owner_of_named(
    db: sqlite3.Connection, caller: WorkOwner, team: str | msgspec.UnsetType, name: str
) -> WorkOwner | Rejected:
    """Return the owner of a new service or trigger, which is a team if it has that team's name."""
    prefix = team_prefix(name)
    return owner_of(db, caller, team or (prefix if memberships.exists(db, prefix) else None))


def reject_other_owner(
    kind: Kind, name: str, owner: WorkOwner, team: str | msgspec.UnsetType
) -> Rejected | None:
    """Reject an update for a team that does not own the service or trigger."""
    if not team or owner.origin.principal == f"team:{team}":
        return None
    return Rejected(
        "conflict",
        f"the {kind} {name} belongs to {shown(owner.name)}, and keeps its owner until an admin runs "
        f"`raftos {kind} chown {name} {team}`",
    )


def reject_non_member(
    db: sqlite3.Connection, caller: Origin, stored: Origin, subject: str
) -> Rejected | None:
    """Reject a caller who does not work for the team that owns `subject`. None if no team owns it."""
    team = memberships.team_named_by(stored.principal)
    if team is None or not principals.belongs_to(db, stored, stored.principal):
        return None
    if memberships.works_for(db, caller.principal, team):
        return None
    managers = memberships.managers_of(db, team)
    return Rejected("denied", f"only a member of {team} can change {subject}; {managers} can add you")


def reject_foreign(db: sqlite3.Connection, owner: Origin, needs: Iterable[Need]) -> Rejected | None:
    """Reject a team's work if it needs something that only its author can access."""
    team = memberships.team_named_by(owner.principal)
    if team is None:
        return None
    grants = policies.grants_of(db, owner.principal)
    for mode, kind, name in needs:
        if not grants.allows(mode, kind, name):
            return Rejected(
                "denied",
                f"this work runs as the team {team}, which cannot {mode} {shown(f'{kind}:{name}')}; use the "
                "team's names",
            )
    return None
