"""The query that checks the names in a submission without storing it."""

from __future__ import annotations

from typing import Annotated, ClassVar

import msgspec

from raftos.levels import REFUSALS_SINCE
from raftos.state.command import Query, described
from raftos.state.domains.tasks.spec import MAX_NAMES, MAX_TEXT_BYTES
from raftos.state.limits import check_count, check_name


class CheckReferences(Query, frozen=True, tag="tasks.check_references"):
    """Fail as a submission with this room and these excluded nodes would. Nothing is stored."""

    min_level: ClassVar[int] = REFUSALS_SINCE

    notify: Annotated[str | None, described("The chat room for a failure notice.")] = None
    exclude_nodes: Annotated[tuple[str, ...], described("The nodes to avoid.")] = ()

    def validate(self) -> None:
        if self.notify is not None:
            check_name("room to notify", self.notify, MAX_TEXT_BYTES)
        check_count("excluded nodes", len(self.exclude_nodes), 0, MAX_NAMES)
        for name in self.exclude_nodes:
            check_name("excluded node", name, MAX_TEXT_BYTES)


class ReferencesChecked(msgspec.Struct, frozen=True):
    """The room and the nodes are valid."""
