"""The query that checks the names in a submission without storing it."""

from __future__ import annotations

from typing import Annotated, ClassVar

import msgspec

from raftos.levels import REFUSALS_SINCE
from raftos.state.command import MAX_ROWS, Query, described
from raftos.state.domains.access.team_types import TeamName, check_team_name
from raftos.state.domains.tasks.spec import MAX_NAMES, MAX_TEXT_BYTES
from raftos.state.limits import check_count, check_name


class TeamUse(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A team that would own a submission, and the names that it needs grants for."""

    team: TeamName
    inputs: Annotated[tuple[str, ...], described("The stored files and folders to read.")] = ()
    secrets: tuple[str, ...] = ()
    output_to: Annotated[str | None, described("The folder for the outputs.")] = None


class CheckReferences(Query, frozen=True, tag="tasks.check_references"):
    """Fail as a submission with this room and these excluded nodes would. Nothing is stored."""

    min_level: ClassVar[int] = REFUSALS_SINCE

    notify: Annotated[str | None, described("The chat room for a failure notice.")] = None
    exclude_nodes: Annotated[tuple[str, ...], described("The nodes to avoid.")] = ()
    use: Annotated[TeamUse | msgspec.UnsetType, described("Check it as a team's work.")] = msgspec.UNSET

    def validate(self) -> None:
        if self.use is not msgspec.UNSET:
            check_team_name(self.use.team)
            check_count("inputs", len(self.use.inputs), 0, MAX_ROWS)
            check_count("secrets", len(self.use.secrets), 0, MAX_ROWS)
        if self.notify is not None:
            check_name("room to notify", self.notify, MAX_TEXT_BYTES)
        check_count("excluded nodes", len(self.exclude_nodes), 0, MAX_NAMES)
        for name in self.exclude_nodes:
            check_name("excluded node", name, MAX_TEXT_BYTES)


class ReferencesChecked(msgspec.Struct, frozen=True):
    """The room and the nodes are valid."""
