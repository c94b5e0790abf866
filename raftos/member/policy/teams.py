"""Policy checks for teams that need other domains than `access`."""

from __future__ import annotations

import sqlite3
from functools import partial
from typing import Any

from raftos.errors import Conflict
from raftos.member.handlers import handover
from raftos.member.handlers.dependents import owned
from raftos.member.policy.rules import OwnRequests
from raftos.rpc.base import Identity
from raftos.rpc.users import Belonging
from raftos.state.domains.access import ListTeams, RemoveTeam, Teams, principals, teams


def list_own(db: sqlite3.Connection, who: Identity, query: ListTeams) -> Teams:
    return teams.list_teams(db, query, None if who.role == "admin" else who.principal)


async def check_removal(member: OwnRequests, _who: Identity, command: RemoveTeam, deadline: float) -> None:
    """Raise Conflict while a team owns a service or trigger, which a transfer can give it under any name."""
    principal = f"team:{command.name}"

    def work(db: sqlite3.Connection) -> list[str]:
        return [
            f"the {kind} {name}"
            for kind, name, origin in owned(db, principal)
            if kind in {"service", "trigger"} and principals.belongs_to(db, origin, principal)
        ]

    if left := await member.read_own(work, deadline):
        raise Conflict(f"the team {command.name} still has {left[0]}; remove or transfer its work first")


async def check_transfer(
    kind: str, member: OwnRequests, _who: Identity, command: Any, deadline: float
) -> None:
    """Raise Conflict, with the remedies, if the new owner could not run the work, or not privately."""
    item = Belonging(kind, command.name)
    obstacles = await member.read_own(partial(handover.chown_obstacles, item, command.principal), deadline)
    if obstacles:
        raise Conflict(f"nothing was transferred to {command.principal}. {' '.join(obstacles)}")
