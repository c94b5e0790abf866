"""Decides whose job folder holds the files of a piece of work: that of the work's owner, who runs it.

The member decides who owns new work (`state/domains/access/team_work.py`). This module predicts that, because
the files are staged first.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import NamedTuple

from raftos.client.core import Core
from raftos.errors import Denied, NotEnabled, NotFound
from raftos.launcher.layout import user_folder
from raftos.rpc.access import WHOAMI, WhoAmI
from raftos.state.domains.access.team_types import ListTeams, Teams, check_team_name, team_prefix
from raftos.state.domains.access.types import ListTokens, ListUsers, Token, Tokens, User, Users
from raftos.state.domains.services import PutService, ServiceDetail, ShowService
from raftos.state.domains.triggers import PutTrigger, ShowTrigger, TriggerDetail


class Owner(NamedTuple):
    name: str
    is_team: bool = False
    may_submit: bool = True
    """Whether the caller can submit tasks that run as this owner. An admin cannot for another user."""
    principal: str = ""
    """Set if an admin stages another user's definition, which must work with that user's grants."""

    @property
    def team(self) -> str | None:
        return self.name if self.is_team else None

    @property
    def root(self) -> str:
        """Its job folder in the file store."""
        return user_folder(self.name)


class Owners:
    """Finds owners for one caller. Memberships can change, so they are not cached."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self._own: Owner | None = None

    async def of_submission(self, team: str | None = None) -> Owner:
        """Return the owner of the caller's new tasks. Raises InvalidInput for a malformed team."""
        if team is not None:
            check_team_name(team)
            return Owner(team, is_team=True)
        if self._own is None:
            me = await self._core.ask(WHOAMI, WhoAmI())
            self._own = Owner(me.works_as or me.name, is_team=bool(me.works_as))
        return self._own

    async def of_definition(self, command: PutService | PutTrigger) -> Owner:
        """Return who owns a service or trigger once the command has stored it."""
        if isinstance(command.team, str):
            return await self.of_submission(command.team)
        stored = await self._stored(command)
        teams = await self.teams()
        team = teams.get(team_prefix(command.name) if stored is None else stored.owner)
        if team:
            return team
        own = await self.of_submission()
        if stored and stored.owner not in {"", own.name} and await self.is_admin():
            return Owner(stored.owner, may_submit=False, principal=stored.principal)
        return own

    async def named(self, name: str) -> Owner:
        """Return the owner of existing work by its name."""
        own = await self.of_submission()
        if name == own.name:
            return own
        return (await self.teams()).get(name, Owner(name, may_submit=False))

    async def teams(self) -> dict[str, Owner]:
        """Return the caller's teams by name; for an admin, all teams."""
        me = await self._core.ask(WHOAMI, WhoAmI())
        may_submit = {each.team: each.rank != "reader" for each in me.teams}
        if me.role == "admin":
            with suppress(NotEnabled):  # During a rolling upgrade, there are no teams yet.
                may_submit = {each.name: True for each in (await self._core.query(ListTeams(), Teams)).items}
        return {name: Owner(name, is_team=True, may_submit=may) for name, may in may_submit.items()}

    async def is_admin(self) -> bool:
        return (await self._core.ask(WHOAMI, WhoAmI())).role == "admin"

    async def runs_as_admin(self, owner: Owner) -> bool:
        """Whether the work that the caller submits or defines for an owner has an admin's rights."""
        if owner.is_team or not await self.is_admin():
            return False
        if not owner.principal:
            return True
        holders: Sequence[User | Token] = (
            (await self._core.query(ListUsers(), Users)).items
            if owner.principal.startswith("user:")
            else (await self._core.query(ListTokens(), Tokens)).items
        )
        return any(each.name == owner.name and each.role == "admin" for each in holders)

    async def _stored(self, command: PutService | PutTrigger) -> ServiceDetail | TriggerDetail | None:
        """Return what a command replaces; None if it creates something."""
        if command.if_revision == 0:
            return None
        with suppress(NotFound, Denied):  # Without the grant, the command itself is denied.
            if isinstance(command, PutService):
                return await self._core.query(ShowService(command.name), ServiceDetail)
            return await self._core.query(ShowTrigger(command.name), TriggerDetail)
        return None
