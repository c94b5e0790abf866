"""Sends a spec with its field `job` if the cluster can store it."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, TypeVar

from msgspec.structs import replace

from raftos.errors import NotEnabled

if TYPE_CHECKING:
    from raftos.state.domains.services import PutService
    from raftos.state.domains.tasks import Submit
    from raftos.state.domains.triggers import PutTrigger

WithSpec = TypeVar("WithSpec", "Submit", "PutService", "PutTrigger")
Value = TypeVar("Value")


async def send_typed(send: Callable[[WithSpec], Awaitable[Value]], command: WithSpec) -> Value:
    """Call `send`, and during a rolling upgrade again without `job`, which members then decode."""
    try:
        return await send(command)
    except NotEnabled:
        if command.spec.job is None or command.spec.job.updates:
            raise
    return await send(replace(command, spec=replace(command.spec, job=None)))
