"""Applies the commands that create and remove teams and change their members, and lists teams."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator

from raftos.levels import TEAM_OWNERS_SINCE
from raftos.state.command import Ok, Rejected, Result
from raftos.state.domain import Context
from raftos.state.domains.access import memberships, names, policies, principals, tokens, users
from raftos.state.domains.access.grants import as_grant, compile_grants
from raftos.state.domains.access.policy_types import PERSONAL
from raftos.state.domains.access.team_types import (
    MAX_TEAMS,
    AddMember,
    CreateTeam,
    ListTeams,
    RemoveMember,
    RemoveTeam,
    Team,
    TeamMember,
    Teams,
    TeamToken,
    team_data_grants,
    team_job_grants,
)
from raftos.state.domains.access.types import CHANGES, Origin, OriginField
from raftos.state.domains.files import Mkdir
from raftos.state.domains.files.apply import apply_mkdir
from raftos.state.limits import shown
from raftos.state.tally import enabled_level

MAX_NAMED = 5
"""How many obstacles an error lists, so that it stays readable."""

_MEMBERS = """
SELECT substr(principal, 6), rank FROM team_members WHERE team = ? AND principal GLOB 'user:*' ORDER BY 1
"""
_TOKENS = """
SELECT id, name, role, ifnull(exposed_to, '') FROM team_members JOIN tokens ON id = substr(principal, 7)
WHERE team = ? AND principal GLOB 'token:*' ORDER BY name, id
"""
_UNFINISHED = "SELECT 1 FROM submissions WHERE principal = ? AND principal > 0 AND ended_ms IS NULL"
_WORK = {
    "unfinished tasks": _UNFINISHED,
    "volumes": "SELECT 1 FROM volumes WHERE principal_number = ? AND state != 'removing'",
    "ledger accounts": "SELECT 1 FROM ledger_accounts WHERE principal_number = ?",
}


def read(db: sqlite3.Connection, name: str) -> Team:
    """Return an existing team."""
    members = [TeamMember(*row) for row in db.execute(_MEMBERS, (name,))]
    found = [
        TeamToken(token_id, token_name, role, exposed_to.split())
        for token_id, token_name, role, exposed_to in db.execute(_TOKENS, (name,))
    ]
    return Team(name, members, found, policies.attached_to(db, f"team:{name}"))


def list_teams(db: sqlite3.Connection, query: ListTeams, principal: str | None = None) -> Teams:
    """Return all teams, or those of a principal."""
    if principal is None:
        found = [name for (name,) in db.execute("SELECT name FROM teams ORDER BY name")]
    else:
        found = [each.team for each in memberships.of(db, principal)]
    return Teams([read(db, name) for name in found if query.name in {"", name}])


def _listed(items: list[str]) -> str:
    rest = len(items) - MAX_NAMED
    return ", ".join(items[:MAX_NAMED]) + (f" and {rest} more" if rest > 0 else "")


def _reject_name(db: sqlite3.Connection, command: CreateTeam) -> Rejected | None:
    """Reject a name that a principal has, or whose data the team would get without `adopt`."""
    name = command.name
    if memberships.exists(db, name):
        return Rejected("conflict", f"the team {name} exists; `raftos team add` adds a member")
    if principals.is_name_in_use(db, name):
        return Rejected("conflict", f"a user or token is named {name}; choose another name for the team")
    if command.adopt:
        return None
    prefixes = compile_grants((*team_data_grants(name), *team_job_grants(name)), None)
    given = policies.transferred(db, name)
    used = [as_grant(each) for each in prefixes if names.has_data(db, each) or names.overlaps(each, given)]
    if used:
        return Rejected(
            "conflict", f"{_listed(used)} is in use; choose another name, or give it to the team with --adopt"
        )
    return None


def apply_create(db: sqlite3.Connection, command: CreateTeam, context: Context) -> Result:
    if unconfirmed := policies.unconfirmed(db):
        return Rejected(
            "conflict",
            f"the team would not be private, because the former default policy gives {_listed(unconfirmed)} "
            "access to everything; run `raftos policy attach POLICY PRINCIPAL` for each, with `unrestricted` "
            "to confirm that or another policy to restrict it",
        )
    if rejected := _reject_name(db, command):
        return rejected
    if db.execute("SELECT count(*) FROM teams").fetchone()[0] >= MAX_TEAMS:
        return Rejected("limit_reached", f"the limit of {MAX_TEAMS} teams is reached; remove unused teams")
    for owner in command.owners:
        if rejected := _reject_user(db, owner) or memberships.reject_too_many(db, owner, (command.name,)):
            return rejected
    db.execute("INSERT INTO teams (name) VALUES (?)", (command.name,))
    # S3 writes only to a bucket that exists. An adopted file of that name stays, so a rejection is no error.
    apply_mkdir(db, Mkdir(f"/{command.name}"), context)
    for owner in command.owners:
        memberships.set_rank(db, f"user:{owner}", command.name, "owner", context)
    return Ok(read(db, command.name))


def _belongings(db: sqlite3.Connection, name: str) -> Iterator[str]:
    """Yield what keeps a team from being removed."""
    for prefix in compile_grants(team_data_grants(name), None):
        if names.has_current_data(db, prefix):
            yield as_grant(prefix)
    number = principals.number_of(db, f"team:{name}")
    for kind, query in _WORK.items() if number else ():
        if db.execute(query, (number,)).fetchone():
            yield kind


def apply_remove(db: sqlite3.Connection, command: RemoveTeam, context: Context) -> Result:
    """Remove a team. Its deleted files and finished jobs are withheld from the next holder of its name."""
    name = command.name
    if not memberships.exists(db, name):
        return memberships.missing(name)
    if left := list(_belongings(db, name)):
        return Rejected(
            "conflict", f"the team {name} still has {_listed(left)}; delete or transfer that first"
        )
    team = read(db, name)
    for token in team.tokens:
        tokens.delete(db, token.id, context)
    db.execute("DELETE FROM team_members WHERE team = ?", (name,))
    db.execute("DELETE FROM teams WHERE name = ?", (name,))
    principals.retire(db, f"team:{name}", context, cancel_tasks=True)
    policies.forget(db, f"team:{name}", context)
    names.remember(db, name, [PERSONAL])
    context.counts[CHANGES] += 1
    return Ok(team)


def _reject_user(db: sqlite3.Connection, user: str) -> Rejected | None:
    return None if principals.role_of(db, Origin(f"user:{user}")) else users.missing(user)


def reject_unless_manager(db: sqlite3.Connection, origin: OriginField, team: str) -> Rejected | None:
    """Reject a caller who is neither an owner of the team nor an admin."""
    caller = principals.caller_of(origin)
    if not memberships.exists(db, team):
        return memberships.missing(team)
    if (
        principals.role_of(db, caller) == "admin"
        or memberships.rank_in(db, caller.principal, team) == "owner"
    ):
        return None
    managers = memberships.managers_of(db, team)
    return Rejected("denied", f"only an owner manages the team {team}; ask {managers}")


def _reject_last_owner(db: sqlite3.Connection, command: AddMember | RemoveMember) -> Rejected | None:
    """Reject a change that leaves a team without an owner, unless an admin makes it."""
    is_admin = principals.role_of(db, principals.caller_of(command.origin)) == "admin"
    if is_admin or memberships.owners_of(db, command.team) != [command.user]:
        return None
    return Rejected(
        "conflict", f"you are the only owner; first run `raftos team add {command.team} USER --owner`"
    )


def apply_add_member(db: sqlite3.Connection, command: AddMember, context: Context) -> Result:
    if rejected := (
        reject_unless_manager(db, command.origin, command.team)
        or _reject_user(db, command.user)
        or memberships.reject_joining(db, command.user, (command.team,))
        or (None if command.rank == "owner" else _reject_last_owner(db, command))
    ):
        return rejected
    memberships.set_rank(db, f"user:{command.user}", command.team, command.rank, context)
    return Ok(read(db, command.team))


def apply_remove_member(db: sqlite3.Connection, command: RemoveMember, context: Context) -> Result:
    if rejected := reject_unless_manager(db, command.origin, command.team) or _reject_last_owner(db, command):
        return rejected
    principal = f"user:{command.user}"
    if memberships.rank_in(db, principal, command.team) is None:
        return Rejected("not_found", f"{shown(command.user)} is not in the team {command.team}")
    memberships.leave(db, principal, command.team, context)
    return Ok(read(db, command.team))


def check(db: sqlite3.Connection) -> Iterator[str]:
    """Yield a message for each membership of a missing team or principal."""
    if enabled_level(db) < TEAM_OWNERS_SINCE:
        return
    for principal, team in db.execute("SELECT principal, team FROM team_members").fetchall():
        if not memberships.exists(db, team) or policies.subject_of(db, principal) is None:
            yield f"the membership of {principal} in {team} names a missing principal or team"
