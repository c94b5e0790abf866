"""Transfers: exports, imports and moves of volumes, through the file store.

The leader takes a transfer through its steps, of which the uploads and downloads are tasks of the caller.
From `stop` on, the volumes are `locked`, so that no instance starts. One command then switches them to the
new copy and unlocks them; until then, a failure leaves them as they were.
"""

from __future__ import annotations

from typing import Annotated, ClassVar, Literal

import msgspec

from raftos.errors import InvalidInput
from raftos.levels import REQUIRED_PATHS_SINCE, TRANSFERS_SINCE
from raftos.state import features
from raftos.state.command import Answers, Command, Query, described
from raftos.state.domains.access import Origin, OriginField
from raftos.state.domains.access.team_types import TeamField, check_team_field
from raftos.state.domains.files import check_path
from raftos.state.domains.services.types import Owner
from raftos.state.domains.tasks import Term
from raftos.state.domains.volumes import Volume, check_volume_reference
from raftos.state.limits import check_name, check_number

Kind = Literal["export", "import", "move"]
KEPT_TRANSFERS = 200
RESTORED = "the cluster was restored"
"""The error of a transfer that a restore has interrupted."""


class StartTransfer(Command, frozen=True, tag="transfers.start"):
    """Export a volume or home to a tar file, import one, or move a service's volumes to another node."""

    since: ClassVar[int] = TRANSFERS_SINCE

    kind: Annotated[Kind, described("What to do.")]
    volume: Annotated[str, described("The volume's name; empty to export the caller's home on `node`.")]
    path: Annotated[str, described("The tar file in the file store; empty for a move.", examples=["/a.tar"])]
    node: Annotated[str, described("The destination. An import defaults to the volume's node.")] = ""
    stop: Annotated[bool, described("Stop the service during an export.")] = False
    replace: Annotated[bool, described("Let an import replace a volume's data.")] = False
    owner: Owner = ""
    origin: OriginField = msgspec.UNSET
    force: Annotated[
        bool | msgspec.UnsetType,
        described("Move or import even if the node cannot provide the volume's path."),
        features.since(REQUIRED_PATHS_SINCE),
    ] = msgspec.UNSET
    team: TeamField = msgspec.UNSET

    def validate(self) -> None:
        check_team_field(self.team)
        if self.kind == "export" and (bool(self.volume) == bool(self.node) or (self.stop and self.node)):
            raise InvalidInput(
                "an export names a volume, or the node of a home, which has no service to stop"
            )
        if self.volume or self.kind != "export":
            check_volume_reference(self.volume)
        if self.node or self.kind == "move":
            check_name("node", self.node, 256)
        if self.path or self.kind != "move":
            check_path(self.path)


class AdvanceTransfer(Command, frozen=True, tag="transfers.advance"):
    """Begin the next step, or abort the transfer."""

    since: ClassVar[int] = TRANSFERS_SINCE
    internal: ClassVar[bool] = True

    term: Term
    id: Annotated[int, described("The transfer.")]
    step: Annotated[str, described("The step that the leader saw.")]
    error: Annotated[str, described("Why it is aborted; empty if the step has ended.")] = ""


class ListTransfers(Query, frozen=True, tag="transfers.list"):
    """Unfinished and recent transfers, oldest first. A caller with a restricting policy gets only its own."""

    min_level: ClassVar[int] = TRANSFERS_SINCE

    id: Annotated[int, described("Only this one; 0 for all.", minimum=0)] = 0

    def validate(self) -> None:
        check_number("id", self.id, 0)


class Transfer(msgspec.Struct):
    """An export, import or move."""

    id: int
    kind: Kind
    volumes: Annotated[list[Volume], described("As they were at its start; none for a home.")]
    node: Annotated[str, described("The destination, or the source of an export.")]
    path: Annotated[str, described("The tar file, or a move's temporary folder.")]
    steps: Annotated[list[str], described("The current step and those after it; none once it has ended.")]
    owner: str
    origin: Origin
    suffix: Annotated[str, described("The end of the new directories' names.")]
    step_since_ms: Annotated[int, described("When the current step began, in cluster time.")] = 0
    task: Annotated[str, described("The task of the current step, if it has one.")] = ""
    error: Annotated[str, described("Why it failed; empty otherwise.")] = ""
    warning: str = ""
    is_encrypted: bool | msgspec.UnsetType = msgspec.UNSET
    must_keep_path: Annotated[
        bool | msgspec.UnsetType, described("It fails if the node cannot provide a volume's path.")
    ] = msgspec.UNSET

    @property
    def is_of_home(self) -> bool:
        """Whether it is known to export a home. One that a restore interrupted has no volumes either."""
        is_interrupted = "restored" in self.steps or self.error == RESTORED
        return not self.volumes and not is_interrupted

    @property
    def task_node(self) -> str:
        """Where the current step runs."""
        return self.volumes[0].node if self.kind == "move" and "upload" in self.steps[0] else self.node


class Transfers(msgspec.Struct, frozen=True):
    items: list[Transfer]


ANSWERS: Answers = {StartTransfer: Transfer, AdvanceTransfer: Transfer, ListTransfers: Transfers}
