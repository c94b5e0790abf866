"""The command and the query for the cluster's default task options."""

from __future__ import annotations

from typing import Annotated, ClassVar

import msgspec
from msgspec import UNSET, UnsetType

from raftos.levels import KEEP_LOGS_SINCE, PAUSE_SINCE, PREEMPTION_SINCE
from raftos.state import features
from raftos.state.command import Command, Query, described
from raftos.state.domains.tasks.spec import OnDisconnect


class SetDefaults(Command, frozen=True, tag="tasks.set_defaults"):
    """Set the defaults for the tasks that are submitted from now on. Omitted ones stay as they are."""

    since: ClassVar[int] = PAUSE_SINCE
    on_disconnect: Annotated[
        OnDisconnect | UnsetType, described("What happens to an attempt when its lease ends.")
    ] = UNSET
    keep_logs: Annotated[
        bool | UnsetType, described("Copy output to the file store."), features.since(KEEP_LOGS_SINCE)
    ] = UNSET
    preemptible: Annotated[
        bool | UnsetType, described("Allow preemption."), features.since(PREEMPTION_SINCE)
    ] = UNSET

    def value_level(self) -> int:
        return KEEP_LOGS_SINCE if self.on_disconnect is UNSET else PAUSE_SINCE


class GetDefaults(Query, frozen=True, tag="tasks.defaults"):
    """The cluster's defaults for task options."""


class TaskDefaults(msgspec.Struct, frozen=True, omit_defaults=True):
    on_disconnect: str
    keep_logs: bool = False
    preemptible: bool = False
