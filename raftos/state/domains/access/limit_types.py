"""The limits that a policy puts on the tasks and sessions of each of its principals."""

from __future__ import annotations

from typing import Annotated

import msgspec

from raftos.state.command import described
from raftos.state.limits import check_number

LIMITED_RESOURCES = ("cpu", "memory", "gpu")
_MAX_PRIORITY = 100


class PolicyLimits(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """Limits for each principal of a policy. An omitted one is not set."""

    cpu: Annotated[int | None, described("Reserved CPU, in thousandths of a core.", minimum=0)] = None
    memory: Annotated[int | None, described("Reserved memory, in bytes.", minimum=0)] = None
    gpu: Annotated[int | None, described("Reserved GPUs.", minimum=0)] = None
    queued: Annotated[int | None, described("Tasks that wait to start.", minimum=0)] = None
    priority: Annotated[int | None, described("The highest priority.", minimum=0, maximum=_MAX_PRIORITY)] = (
        None
    )
    session_ms: Annotated[int | None, described("A session's time, with extensions.", minimum=0)] = None

    def given(self) -> dict[str, int]:
        """Return the limits that are set, by name."""
        return {name: value for name, value in msgspec.structs.asdict(self).items() if value is not None}

    def validate(self) -> None:
        for name, value in self.given().items():
            check_number(f"the limit on {name}", value, 0)
        check_number("the limit on priority", self.priority or 0, 0, _MAX_PRIORITY)
