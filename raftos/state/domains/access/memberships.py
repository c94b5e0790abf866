"""Stores who belongs to which team. Below `TEAM_OWNERS_SINCE`, there are no teams.

A row of `team_members` names a user or a team's token. A token's `exposed_to` lists the users who have left
the team since the token got its secret, separated by spaces.
"""

from __future__ import annotations

import sqlite3

from raftos.levels import TEAM_OWNERS_SINCE
from raftos.state.command import Rejected
from raftos.state.domain import Context
from raftos.state.domains.access.team_types import Rank, TeamMembership
from raftos.state.domains.access.types import CHANGES, MAX_MEMBERSHIPS
from raftos.state.limits import shown
from raftos.state.tally import enabled_level

MAX_EXPOSED_CHARACTERS = 1_000
"""A longer list gets no more names, because the first one is reason enough to rotate the token."""

_SET_RANK = """
INSERT INTO team_members (principal, team, rank) VALUES (?1, ?2, ?3)
ON CONFLICT (principal, team) DO UPDATE SET rank = ?3
"""
_EXPOSE = """
UPDATE team_members SET exposed_to = ifnull(exposed_to || ' ', '') || ?2
WHERE team = ?1 AND principal GLOB 'token:*' AND length(ifnull(exposed_to, '')) < ?3
    AND NOT instr(' ' || ifnull(exposed_to, '') || ' ', ' ' || ?2 || ' ')
"""


def exists(db: sqlite3.Connection, team: str) -> bool:
    if enabled_level(db) < TEAM_OWNERS_SINCE:
        return False
    return db.execute("SELECT 1 FROM teams WHERE name = ?", (team,)).fetchone() is not None


def missing(team: str) -> Rejected:
    return Rejected("not_found", f"there is no team {shown(team)}; `raftos team ls` lists yours")


def team_named_by(principal: str) -> str | None:
    """Return the name in `team:NAME`; None for another kind of principal."""
    kind, _, name = principal.partition(":")
    return name if kind == "team" else None


def of(db: sqlite3.Connection, principal: str) -> list[TeamMembership]:
    """Return a principal's teams by name. A team's own work is a member of it."""
    if team := team_named_by(principal):
        return [TeamMembership(team, "member")] if exists(db, team) else []
    if enabled_level(db) < TEAM_OWNERS_SINCE:
        return []
    query = "SELECT team, rank FROM team_members WHERE principal = ? ORDER BY team"
    return [TeamMembership(*row) for row in db.execute(query, (principal,))]


def rank_in(db: sqlite3.Connection, principal: str, team: str) -> Rank | None:
    return next((each.rank for each in of(db, principal) if each.team == team), None)


def works_for(db: sqlite3.Connection, principal: str, team: str) -> bool:
    """Whether a principal may submit and control a team's work."""
    return rank_in(db, principal, team) in {"member", "owner"}


def team_of_token(db: sqlite3.Connection, principal: str) -> str | None:
    """Return the team whose token this principal is, or None."""
    found = of(db, principal) if principal.startswith("token:") else []
    return found[0].team if found else None


def owners_of(db: sqlite3.Connection, team: str) -> list[str]:
    """Return the names of the users who own a team."""
    query = "SELECT substr(principal, 6) FROM team_members WHERE team = ? AND rank = 'owner' ORDER BY 1"
    return [name for (name,) in db.execute(query, (team,))]


def managers_of(db: sqlite3.Connection, team: str) -> str:
    """Return who can add a user to a team, for an error message."""
    return " or ".join([*owners_of(db, team), "an admin"])


def tokens_of(db: sqlite3.Connection, team: str) -> list[str]:
    """Return the ids of a team's tokens."""
    query = "SELECT substr(principal, 7) FROM team_members WHERE team = ? AND principal GLOB 'token:*'"
    return sorted(token_id for (token_id,) in db.execute(query, (team,)))


def reject_joining(db: sqlite3.Connection, user: str, teams: tuple[str, ...]) -> Rejected | None:
    """Reject an unknown team, and more teams than a user may have."""
    for team in teams:
        if not exists(db, team):
            return missing(team)
    return reject_too_many(db, user, teams)


def reject_too_many(db: sqlite3.Connection, user: str, added: tuple[str, ...]) -> Rejected | None:
    if len({*added, *(each.team for each in of(db, f"user:{user}"))}) > MAX_MEMBERSHIPS:
        return Rejected("limit_reached", f"a user can be in at most {MAX_MEMBERSHIPS} teams")
    return None


def set_rank(db: sqlite3.Connection, principal: str, team: str, rank: Rank, context: Context) -> None:
    """Add a principal to a team, or change its rank. A new reader loses the secrets, like one who leaves."""
    if rank == "reader" and works_for(db, principal, team):
        _expose_tokens(db, principal, team)
    db.execute(_SET_RANK, (principal, team, rank))
    context.counts[CHANGES] += 1


def leave(db: sqlite3.Connection, principal: str, team: str, context: Context) -> None:
    """Remove a user or token from a team."""
    db.execute("DELETE FROM team_members WHERE principal = ? AND team = ?", (principal, team))
    if principal.startswith("user:"):
        _expose_tokens(db, principal, team)
    context.counts[CHANGES] += 1


def _expose_tokens(db: sqlite3.Connection, principal: str, team: str) -> None:
    """Record that a user could have copied a team's tokens, from its secrets or its files."""
    db.execute(_EXPOSE, (team, principal.removeprefix("user:"), MAX_EXPOSED_CHARACTERS))


def note_rotation(db: sqlite3.Connection, token_id: str, context: Context) -> None:
    """Record that no former member has seen a token's new secret."""
    if context.level >= TEAM_OWNERS_SINCE:
        db.execute("UPDATE team_members SET exposed_to = NULL WHERE principal = ?", (f"token:{token_id}",))
