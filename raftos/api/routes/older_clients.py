"""Serves SDKs of older versions: hides the options that they do not know, and retains those in their updates.

A released SDK rejects a `Spec` with an unknown field, and updates a service by sending back what it read.
JSON clients get every field, because they are expected to ignore unknown ones.
"""

from __future__ import annotations

import re
import sqlite3
from functools import lru_cache, partial
from typing import Any, NamedTuple

from msgspec.structs import replace

from raftos.api.http.connection import Request
from raftos.errors import Conflict
from raftos.levels import LAUNCHER_TOKENS_SINCE, LEVEL, ROLLOUTS_SINCE
from raftos.member.member import Member
from raftos.rpc.base import Identity
from raftos.state.command import tag_of
from raftos.state.domains import tasks
from raftos.state.domains.services import PutService, ServiceDetail
from raftos.state.domains.services import records as services
from raftos.state.domains.tasks.summaries import TaskDefinition
from raftos.state.domains.triggers import PutTrigger, TriggerDetail
from raftos.state.domains.triggers import records as triggers
from raftos.state.features import leveled_fields, required_level

Put = PutService | PutTrigger

_HEADER = re.compile(rb"([!-:<-~]{1,32}); level=([0-9]{1,6})")
_NO_OPTIONS = tasks.Spec(())


class Sdk(NamedTuple):
    version: str
    level: int


def sdk_of(request: Request) -> Sdk:
    """Return the SDK that sent a batch or a `definitions.compare` request, in msgpack.

    Versions before 0.5.0 send no header. Only 0.4.0 defers the queries of a batch, and only its `Spec` has
    over 15 fields, and so a map header of three bytes.
    """
    if stated := _parse(request.headers.get(b"raftos-client", b"")):
        return stated
    is_level_5 = (
        "defer=true" in request.query if request.path == "/v1/batch" else b"\xa4spec\xde" in request.body
    )
    return Sdk("0.4.0", 5) if is_level_5 else Sdk("0.3.0 or older", 4)


@lru_cache(maxsize=16)
def _parse(header: bytes) -> Sdk | None:
    """Parse a `Raftos-Client` header into the SDK's version and level; None if it is malformed."""
    return Sdk(found[1].decode(), int(found[2])) if (found := _HEADER.match(header)) else None


def readable_at(level: int, result: Any) -> Any:
    """Return a query's result without the task options above `level`.

    No other strict struct may gain a field.
    """
    if isinstance(result, ServiceDetail):
        return replace(result, versions=[_without_options(each, level) for each in result.versions])
    return _without_options(result, level) if isinstance(result, TriggerDetail | TaskDefinition) else result


def _without_options(holder: Any, level: int) -> Any:
    """Return a copy of a struct whose `spec` has the defaults for the options above `level`."""
    return replace(holder, spec=_with_options_of(_NO_OPTIONS, holder.spec, level))


def _with_options_of(source: tasks.Spec, spec: tasks.Spec, level: int) -> tasks.Spec:
    """Return `spec` with the values that `source` has for the fields above `level`."""
    names = (each.name for each in leveled_fields(tasks.Spec) if each.level > level)
    return replace(spec, **{name: getattr(source, name) for name in names})


async def with_newer_options(member: Member, who: Identity, command: Put, level: int, deadline: float) -> Put:
    """Add the stored options above `level` to a definition. Raises Denied, Conflict, Unavailable.

    An SDK's update names the revision that it read, so it is rejected if the options change meanwhile.
    """
    if level >= LEVEL or command.if_revision == 0 or required_level(command) > level:
        return command
    member.allow(who, tag_of(type(command)), command)
    await member.consensus.read_barrier(deadline)
    if (
        member.machine.level <= max(level, command.since)
        or (stored := member.read_now(partial(_stored, command))) is None
    ):
        return command
    if (
        level < LAUNCHER_TOKENS_SINCE
        and stored.spec.launcher_token
        and command.spec.access != stored.spec.access
    ):
        raise Conflict(f"this client would drop the --access of {command.name}; upgrade the client")
    spec = _with_options_of(stored.spec, command.spec, level)
    if isinstance(command, PutService) and level < ROLLOUTS_SINCE:
        return replace(command, spec=spec, volumes=stored.volumes, before=stored.before)
    return replace(command, spec=spec)


def _stored(command: Put, db: sqlite3.Connection) -> services.Template | None:
    """Return the stored definition of the service or trigger that a command updates, or None."""
    if isinstance(command, PutTrigger):
        return (
            services.Template(triggers.spec_of(db, command.name)) if triggers.load(db, command.name) else None
        )
    record = services.load(db, command.name)
    return services.template_of(db, record.name, record.version) if record else None
