"""Definitions: comparing a service or trigger with the stored one.

A member compares definitions because clients never receive environment values.
"""

from __future__ import annotations

from typing import Annotated, Any

import msgspec

from raftos.errors import Conflict, NoQuorum, NotEnabled, NotFound
from raftos.rpc.base import Verb
from raftos.state.command import described
from raftos.state.domains.services import PutService
from raftos.state.domains.triggers import PutTrigger

_EXAMPLE = {"type": "services.put", "name": "web", "spec": {"argv": ["/opt/web"]}}


class CompareDefinition(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Show what a command would change. The caller needs the right to send that command."""

    command: Annotated[
        PutService | PutTrigger, described("The command, with its `type`.", examples=[_EXAMPLE])
    ]


class FieldChange(msgspec.Struct, frozen=True):
    """Null means unset. Environment values appear as `(hidden)`."""

    field: str
    old: Any
    new: Any


class Difference(msgspec.Struct, frozen=True):
    """`revision` is the one compared with, or 0 for a new object. `version` is a service's current one."""

    name: str
    revision: int
    changes: list[FieldChange]
    version: int = 0


COMPARE = Verb(
    name="definitions.compare",
    request=CompareDefinition,
    answer=Difference,
    raises=(Conflict, NotFound, NotEnabled, NoQuorum),
)

VERBS = (COMPARE,)
