"""Applies the commands with which a team's owners manage its tokens."""

from __future__ import annotations

import sqlite3

from raftos.state.command import Rejected, Result
from raftos.state.domain import Context
from raftos.state.domains.access import memberships, rotation, tokens
from raftos.state.domains.access.team_types import (
    MAX_TEAM_TOKENS,
    CreateTeamToken,
    Rank,
    RevokeTeamToken,
    RotateTeamToken,
)
from raftos.state.domains.access.teams import reject_unless_manager
from raftos.state.domains.access.types import RevokeToken
from raftos.state.limits import shown


def apply_create(db: sqlite3.Connection, command: CreateTeamToken, context: Context) -> Result:
    if rejected := reject_unless_manager(db, command.origin, command.team):
        return rejected
    if len(memberships.tokens_of(db, command.team)) >= MAX_TEAM_TOKENS:
        return Rejected("limit_reached", f"the team {command.team} has {MAX_TEAM_TOKENS} tokens; revoke one")
    result = tokens.apply_create_token(db, command.as_token(), context)
    if not isinstance(result, Rejected):
        rank: Rank = "member" if command.role == "user" else "reader"
        memberships.set_rank(db, f"token:{command.id}", command.team, rank, context)
    return result


def _reject_caller(db: sqlite3.Connection, command: RotateTeamToken | RevokeTeamToken) -> Rejected | None:
    """Reject a caller who does not manage the team of the named token."""
    team = memberships.team_of_token(db, f"token:{rotation.token_of(db, command.id)}")
    if team is None:
        return Rejected("not_found", f"no team has the token {shown(command.id)}; see `raftos team show`")
    return reject_unless_manager(db, command.origin, team)


def apply_rotate(db: sqlite3.Connection, command: RotateTeamToken, context: Context) -> Result:
    return _reject_caller(db, command) or tokens.apply_rotate(db, command, context)


def apply_revoke(db: sqlite3.Connection, command: RevokeTeamToken, context: Context) -> Result:
    return _reject_caller(db, command) or tokens.apply_revoke_token(db, RevokeToken(command.id), context)
