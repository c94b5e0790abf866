"""Teams and their members: `client.teams.add("lab", "bob")`."""

from __future__ import annotations

from collections.abc import Sequence

from raftos.client.access import as_tuple
from raftos.client.arguments import normalized
from raftos.client.blocking import Blocking, blocking
from raftos.client.core import Core
from raftos.errors import NotFound
from raftos.state.domains.access import (
    AddMember,
    CreateTeam,
    ListTeams,
    Rank,
    RemoveMember,
    RemoveTeam,
    Team,
    Teams,
    check_team_name,
)


@normalized
class AsyncTeams:
    """`client.teams`: teams, which own one name everywhere, and work."""

    def __init__(self, core: Core) -> None:
        self._core = core

    async def create(self, name: str, *, owners: Sequence[str] = (), adopt: bool = False) -> Team:
        """Create a team, as an admin. `adopt` gives it the data that its name already has.

        Raises Conflict, Denied, NotFound, LimitReached.
        """
        return await self._core.command(CreateTeam(name, as_tuple(owners), adopt), Team)

    async def add(self, name: str, user: str, *, rank: Rank = "member") -> Team:
        """Add a user to a team, or change a rank, as its owner. Raises Denied, NotFound, Conflict."""
        return await self._core.command(AddMember(name, user, rank), Team)

    async def remove(self, name: str, user: str) -> Team:
        """Remove a user from a team, as its owner. Raises Denied, NotFound, Conflict.

        Rotate the tokens whose `exposed_to` names the user.
        """
        return await self._core.command(RemoveMember(name, user), Team)

    async def delete(self, name: str) -> Team:
        """Delete a team and its tokens, as an admin. Raises Conflict while it has data or work, NotFound."""
        return await self._core.command(RemoveTeam(name), Team)

    async def show(self, name: str) -> Team:
        """Return one of the caller's teams; for an admin, any team. Raises NotFound."""
        check_team_name(name)
        found = (await self._core.query(ListTeams(name), Teams)).items
        if not found:
            raise NotFound(f"you have no team {name}; `raftos team ls` lists yours")
        return found[0]

    async def list(self) -> Sequence[Team]:
        """List the caller's teams by name; for an admin, all teams."""
        return (await self._core.query(ListTeams(), Teams)).items


class BlockingTeams(Blocking):
    """`client.teams`: teams, which own one name everywhere, and work."""

    create = blocking(AsyncTeams.create)
    add = blocking(AsyncTeams.add)
    remove = blocking(AsyncTeams.remove)
    delete = blocking(AsyncTeams.delete)
    show = blocking(AsyncTeams.show)
    list = blocking(AsyncTeams.list)
