"""The handlers of the requests in `rpc/definitions.py`."""

from __future__ import annotations

import sqlite3
from functools import partial
from typing import Any, TypeVar

import msgspec
from msgspec.structs import asdict

from raftos.errors import BY_CODE
from raftos.launcher.layout import IMPLIED_LABELS
from raftos.member.auth.ownership import origin_of
from raftos.member.member import Member
from raftos.member.policy.triggers import check_events
from raftos.rpc import definitions as rpc
from raftos.rpc.base import Identity
from raftos.state.command import Rejected
from raftos.state.domains.access.team_work import WorkOwner, reject_other_owner
from raftos.state.domains.services import PutService, Rollout, ServiceDetail, ServiceSettings, ShowService
from raftos.state.domains.services import apply as services
from raftos.state.domains.services import records as service_records
from raftos.state.domains.tasks import Spec, job_of
from raftos.state.domains.tasks.admission import Admission
from raftos.state.domains.tasks.job_commands import program_in
from raftos.state.domains.triggers import PutTrigger, TriggerSource
from raftos.state.domains.triggers import apply as triggers
from raftos.state.domains.triggers import records as trigger_records
from raftos.state.tally import enabled_level

Value = TypeVar("Value")
_BLANK = service_records.Template(Spec(()))


class DefinitionService:
    """Compares definitions and lists their history. Handlers raise the errors that their RPCs list."""

    def __init__(self, member: Member) -> None:
        self._member = member
        self.served = (rpc.COMPARE.by(self.compare), rpc.HISTORY.by(self.history))

    async def compare(self, request: rpc.CompareDefinition, who: Identity, deadline: float) -> rpc.Difference:
        """Return what a service's or trigger's definition would change, without applying it."""
        member = self._member
        command = request.command
        await member.consensus.read_barrier(deadline)
        await member.writes.check_write(who, command, deadline)
        if isinstance(command, PutService):
            return member.read_now(partial(_compare_service, command, who))
        return member.read_now(partial(_compare_trigger, command, who))

    async def history(self, request: rpc.GetHistory, who: Identity, deadline: float) -> rpc.ServiceHistory:
        """Return the changes of each retained version of a service."""
        service = await self._member.query_one(who, ShowService(request.name), deadline)
        return self._member.read_now(partial(_history, service))


def _history(service: ServiceDetail, db: sqlite3.Connection) -> rpc.ServiceHistory:
    """List what each version of a service changed, newest first, and its current fields."""
    items = []
    previous = None
    old = _BLANK
    current = _BLANK
    for version in sorted(each.version for each in service.versions):
        if new := service_records.template_of(db, service.name, version):
            changes = _changes((old,), (new,), is_new=previous is None)
            items.append(rpc.VersionChanges(version, previous, changes))
            previous = version
            old = new
            current = new if version == service.version else current
    fields = _changes((_BLANK, ServiceSettings()), (current, service.settings), is_new=True)
    return rpc.ServiceHistory(items[::-1], {each.field: each.new for each in fields})


def _accepted(result: Value | Rejected) -> Value:
    """Return a result of the state machine's rules, or raise it if it is a rejection."""
    if isinstance(result, Rejected):
        raise BY_CODE[result.code](result.message)
    return result


def _compare_service(command: PutService, who: Identity, db: sqlite3.Connection) -> rpc.Difference:
    name = command.name
    command = msgspec.structs.replace(command, owner=who.name, origin=origin_of(who))
    if service_records.load(db, name):
        record = _accepted(services.editable(db, name, command.origin))
    else:
        owner = _accepted(services.first_owner(db, command))
        rollout = Rollout(0, "complete", 0)
        record = service_records.ServiceRecord(name, owner.name, owner.origin, command.settings, rollout)
    current = service_records.template_of(db, name, record.version)
    _accepted(
        reject_other_owner("service", name, WorkOwner(record.owner, record.origin), command.team)
        or services.refuse_mode(record, command.settings)
        or services.refuse_routes(db, record, command.settings.routes)
        or services.refuse_omissions(record, command, current)
        or services.refuse_volumes(db, record, command, enabled_level(db))
    )
    old = (current.definition, record.settings) if current else (_BLANK, ServiceSettings())
    template, settings = services.resolve(command, record, current)
    changes = _changes(old, (template, settings), is_new=current is None)
    if command.spec.access and changes == [rpc.FieldChange("launcher_token", old=True, new=False)]:
        changes = []  # An update from `--access none` leaves this flag, which no option can express.
    if services.needs_restart(record):
        changes.append(rpc.FieldChange("state", "stopped" if record.stopped else "failed", "running"))
    if changes:  # Otherwise nothing will be written.
        admission = Admission(db, record.origin, enabled_level(db))
        _accepted(
            services.refuse_work(db, record, command)
            or admission.check_work(template.spec, together=settings.replicas)
        )
    return rpc.Difference(name, record.revision, changes, record.version)


def _compare_trigger(command: PutTrigger, who: Identity, db: sqlite3.Connection) -> rpc.Difference:
    name = command.name
    new = (command.spec, triggers.settings_of(command))
    if trigger_records.load(db, name) is None:
        stamped = msgspec.structs.replace(command, owner=who.name, origin=origin_of(who))
        owner = _accepted(triggers.first_owner(db, stamped))
        defaults = (Spec(()), TriggerSource())
        difference = rpc.Difference(name, 0, _changes(defaults, new, is_new=True))
    else:
        record = _accepted(triggers.editable(db, name, origin_of(who)))
        owner = WorkOwner(record.owner, record.origin)
        _accepted(reject_other_owner("trigger", name, owner, command.team))
        old = (trigger_records.spec_of(db, name), record.settings)
        difference = rpc.Difference(name, record.revision, _changes(old, new, is_new=False))
    if difference.changes:  # Otherwise nothing will be written.
        _accepted(triggers.refuse_work(db, owner, command, enabled_level(db)))
        check_events(who, command, db)
    return difference


def _fields(value: Any, path: str = "") -> dict[str, Any]:
    """Return the leaves of nested structs and mappings, by dotted name."""
    if not isinstance(value, msgspec.Struct | dict):
        return {path: value}
    prefix = "" if path in {"", "spec", "source"} else f"{path}."
    children = value if isinstance(value, dict) else asdict(value)
    if isinstance(value, Spec):
        children = _as_defined(value)
    if isinstance(value, service_records.Template):  # Its `image` must not replace that of its spec.
        children = asdict(value.definition) | {"image": {"digest": value.image and value.image.manifest}}
    return {
        key: leaf for name, child in children.items() for key, leaf in _fields(child, prefix + name).items()
    }


def _as_defined(spec: Spec) -> dict[str, Any]:
    """Return a spec's fields as its user knows them, and alike in whichever version it was stored."""
    fields = asdict(spec)
    del fields["job"]
    job = job_of(spec)
    if job is None:
        return fields
    fields["where"] = {name: value for name, value in spec.where.items() if name not in IMPLIED_LABELS}
    if job.role == "trigger_driver":
        return fields | {"argv": (), rpc.DRIVER_FIELD: job.manifest}
    return fields | {"argv": program_in(spec.argv), rpc.MANIFEST_FIELD: job.manifest}


def _changes(old: tuple[Any, ...], new: tuple[Any, ...], *, is_new: bool) -> list[rpc.FieldChange]:
    """List the fields that differ. For a new object, `old` has the defaults, which are left out."""
    before, after = ({k: v for part in parts for k, v in _fields(part).items()} for parts in (old, new))

    def shown(fields: dict[str, Any], name: str) -> Any:
        return rpc.HIDDEN if name.startswith("env.") and name in fields else fields.get(name)

    return [
        rpc.FieldChange(name, None if is_new else shown(before, name), shown(after, name))
        for name in sorted(before | after)
        if before.get(name) != after.get(name)
    ]
