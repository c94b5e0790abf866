"""Definitions: comparing a service or trigger with the stored one, and the versions of a service.

A member compares definitions because clients never receive environment values.
"""

from __future__ import annotations

from typing import Annotated, Any

import msgspec

from raftos.errors import Conflict, NoQuorum, NotEnabled, NotFound
from raftos.rpc.base import Verb
from raftos.state.command import described
from raftos.state.domains.services import PutService, ServiceName
from raftos.state.domains.triggers import PutTrigger

HIDDEN = "(hidden)"
MANIFEST_FIELD = "manifest"
DRIVER_FIELD = "plan"
"""Names the manifest of a trigger's driver, which has the plan of its steps."""

_EXAMPLE = {"type": "services.put", "name": "web", "spec": {"argv": ["/opt/web"]}}


class CompareDefinition(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Show what a command would change. The caller needs the right to send that command."""

    command: Annotated[
        PutService | PutTrigger, described("The command, with its `type`.", examples=[_EXAMPLE])
    ]


class FieldChange(msgspec.Struct, frozen=True):
    """Null means unset. Environment values appear as `(hidden)`, and `argv` omits a job's launcher."""

    field: str
    old: Any
    new: Any


class Difference(msgspec.Struct, frozen=True):
    """`revision` is the one compared with, or 0 for a new object. `version` is a service's current one."""

    name: str
    revision: int
    changes: list[FieldChange]
    version: int = 0


class GetHistory(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Show what each stored version of a service changed."""

    name: ServiceName


class VersionChanges(msgspec.Struct, frozen=True):
    """How a version differs from the stored version `previous`; the oldest is compared with the defaults."""

    version: int
    previous: int | None
    changes: list[FieldChange]


class ServiceHistory(msgspec.Struct, frozen=True):
    """The versions, newest first. `definition` has the current fields that differ from their defaults."""

    items: list[VersionChanges]
    definition: dict[str, Any]


HISTORY = Verb(
    name="services.history",
    request=GetHistory,
    answer=ServiceHistory,
    method="GET",
    raises=(NotFound, NotEnabled, NoQuorum),
)
COMPARE = Verb(
    name="definitions.compare",
    request=CompareDefinition,
    answer=Difference,
    raises=(Conflict, NotFound, NotEnabled, NoQuorum),
)

VERBS = (COMPARE, HISTORY)
