"""Applies the commands with which users change services."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable

import msgspec
from msgspec.structs import replace

from raftos.errors import InvalidInput
from raftos.levels import REFUSALS_SINCE, VOLUMES_SINCE
from raftos.state.command import Ok, Rejected, Result
from raftos.state.domain import Context
from raftos.state.domains.access import OriginField, principals, team_work
from raftos.state.domains.access.team_work import WorkOwner
from raftos.state.domains.services import records
from raftos.state.domains.services.records import External, ServiceRecord, Template
from raftos.state.domains.services.settings import DEFAULT_CPU, MAX_EXTERNAL, SERVICES, Route, ServiceSettings
from raftos.state.domains.services.types import (
    ONE_WRITER,
    ChownService,
    DeregisterInstance,
    PutService,
    RegisterInstance,
    RemoveService,
    RestartService,
    RollBackService,
    Rollout,
    ScaleService,
    ServiceChange,
    StopService,
)
from raftos.state.domains.tasks import check_spec, owners
from raftos.state.domains.tasks.admission import Admission
from raftos.state.domains.volumes import domain as volumes
from raftos.state.limits import shown

_OTHER_ROUTES = """
SELECT host, path, service, principal FROM service_routes WHERE host IN (?1, ?2) AND service != ?3
"""
_OTHER_SUBDOMAINS = """
SELECT host, path, service, principal FROM service_routes
WHERE ?2 = '*' || substr(host, instr(host, '.')) AND service != ?3
"""
_EXTERNALS = "SELECT address, port FROM service_externals WHERE service = ?"
_EXTERNAL = "SELECT options FROM service_externals WHERE service = ? AND address = ? AND port = ?"
_REGISTER = """
INSERT INTO service_externals (service, address, port, phase, detail, options)
VALUES (?1, ?2, ?3, 'starting', '', ?4)
ON CONFLICT (service, address, port) DO UPDATE SET options = ?4
"""
_DEREGISTER = "DELETE FROM service_externals WHERE service = ? AND address = ? AND port = ?"


def editable(
    db: sqlite3.Connection, name: str, origin: OriginField, *, by_operators: bool = False
) -> ServiceRecord | Rejected:
    """Return the service's record if the caller may change it, or else a rejection."""
    record = records.load(db, name)
    caller = principals.caller_of(origin)
    if record is None:
        return records.missing(name)
    if caller.delegate:
        return Rejected("denied", "a JWT or task credential cannot change a service; use a login's own token")
    roles = ("operator", "admin") if by_operators or record.settings.mode == "external" else ("admin",)
    if not principals.is_owner(db, caller, record.origin) and principals.role_of(db, caller) not in roles:
        return team_work.reject_non_member(db, caller, record.origin, f"the service {name}") or Rejected(
            "denied", f"the service {name} belongs to {shown(record.owner)}; this needs the role {roles[0]}"
        )
    if record.removing:
        return Rejected(
            "conflict", f"the service {name} is being removed; wait until its instances have stopped"
        )
    return record


def first_owner(db: sqlite3.Connection, command: PutService | RegisterInstance) -> WorkOwner | Rejected:
    """Return the owner of the service that a command creates. An external one runs nothing as a team."""
    caller = WorkOwner(command.owner, principals.caller_of(command.origin))
    if isinstance(command, RegisterInstance):
        return caller
    return team_work.owner_of_named(db, caller, command.team, command.name)


def _editable_or_new(
    db: sqlite3.Connection,
    command: PutService | RegisterInstance,
    settings: ServiceSettings,
    context: Context,
) -> ServiceRecord | Rejected:
    """Return the record that the caller may change, or a new, unsaved one if the name is unused."""
    if records.load(db, command.name) is None:
        if context.counts[SERVICES] >= context.most[SERVICES]:
            return Rejected("limit_reached", f"the quota `{SERVICES}` of {context.most[SERVICES]} is reached")
        owner = first_owner(db, command)
        if isinstance(owner, Rejected):
            return owner
        if reason := principals.launch_rejection(db, owner.origin):
            return Rejected("denied", f"the service cannot run: {reason}")
        rollout = Rollout(0, "complete", context.time_ms)
        return ServiceRecord(command.name, owner.name, owner.origin, settings, rollout)
    record = editable(db, command.name, command.origin)
    return record if isinstance(record, Rejected) else refuse_mode(record, settings) or record


def refuse_mode(record: ServiceRecord, settings: ServiceSettings) -> Rejected | None:
    """Reject settings that would change the service's mode."""
    if (mode := record.settings.mode) != settings.mode:
        return Rejected("conflict", f"{record.name} has the mode {mode}; remove the service to change that")
    return None


def refuse_routes(
    db: sqlite3.Connection, record: ServiceRecord, routes: tuple[Route, ...]
) -> Rejected | None:
    """Reject a route that another service has, or whose host belongs to another owner.

    A host belongs to its first owner, because a longer path would take that owner's traffic.

    So does a wildcard, with every host that it covers.
    """
    own = record.origin.number if record.revision else principals.number_of(db, record.origin.principal)
    for route in routes:
        if record.revision and route in record.settings.routes:
            continue
        query = _OTHER_SUBDOMAINS if route.is_wildcard else _OTHER_ROUTES
        parent = route.host.partition(".")[2]
        for host, path, service, principal in db.execute(
            query, (route.host, f"*.{parent}", record.name)
        ).fetchall():
            if principal != own:
                return Rejected("denied", f"the host {route.host} belongs to another user's service")
            if (host, path) == (route.host, route.path):
                return Rejected("conflict", f"the route {route} belongs to the service {service}")
    return None


def refuse_omissions(record: ServiceRecord, command: PutService, current: Template | None) -> Rejected | None:
    """Reject an update that omits the service's `before` command or its volumes.

    An older client, or a file without the line, must not drop a database's volume or a migration.
    """
    if command.before is msgspec.UNSET and current is not None and current.before:
        return Rejected(
            "conflict",
            f'this would drop the --before command of {record.name}; give it again, or --before ""',
        )
    if command.volumes is msgspec.UNSET and current is not None and current.volumes:
        return Rejected(
            "conflict",
            f"this would detach the volume {min(current.volumes)} from {record.name}; name it again with "
            '--volume, or detach it with --volume ""',
        )
    return None


def refuse_work(db: sqlite3.Connection, record: ServiceRecord, command: PutService) -> Rejected | None:
    """Reject a definition that is meant for another owner, or that the service's owner may not run."""
    owner = WorkOwner(record.owner, record.origin)
    if rejected := team_work.reject_other_owner("service", record.name, owner, command.team):
        return rejected
    if reason := principals.image_rejection(db, record.origin, command.spec.image):
        return Rejected("denied", f"the service cannot run: {reason}")
    # Its members could not manage a service whose name is not the team's.
    name: team_work.Need = ("write", "service", record.name)
    return team_work.reject_foreign(db, record.origin, [name]) or owners.reject_foreign(
        db, record.origin, command.spec
    )


def refuse_volumes(
    db: sqlite3.Connection, record: ServiceRecord, command: PutService, level: int
) -> Rejected | None:
    """Reject an update that names a volume which the service cannot use, or would wrongly create."""
    names = command.volumes or ()
    node = command.spec.where.get("node")
    rejected = volumes.refuse_use(db, names, record.name, record.origin, node)
    if rejected is None and level >= REFUSALS_SINCE:
        return volumes.refuse_namesakes(db, names, record.name, record.owner, record.origin)
    return rejected


def _commit(
    db: sqlite3.Connection, record: ServiceRecord, context: Context, attached: Iterable[str] = ()
) -> Ok:
    """Save a service at a new revision, with its routes, and attach the volumes `attached`."""
    context.counts[SERVICES] += not record.revision
    record.revision = context.revision
    record.origin = principals.bind(db, record.origin, context)
    for name in attached:
        volumes.attach(db, name, record.name, record.owner, record.origin, context)
    db.execute("DELETE FROM service_routes WHERE service = ?", (record.name,))
    rows = [(route.host, route.path, record.name, record.origin.number) for route in record.settings.routes]
    db.executemany("INSERT INTO service_routes (host, path, service, principal) VALUES (?, ?, ?, ?)", rows)
    return records.save(db, record, context)


def _resume(db: sqlite3.Connection, record: ServiceRecord, context: Context) -> None:
    """Start a stopped service. Its rollout could make no progress meanwhile, so the deadline restarts."""
    if not record.desired and record.rollout.state in {"running", "failed"}:
        records.begin_rollout(db, record, record.version, context)
    record.stopped = False


def resolve(
    command: PutService, record: ServiceRecord, current: Template | None
) -> tuple[Template, ServiceSettings]:
    """Return the template and settings that a command requests, with defaults and retained values."""
    spec = command.spec
    settings = command.settings
    stored = current.spec.env if current else {}
    env = {name: stored[name] for name in command.keep_env if name in stored} | spec.env
    spec = replace(spec, env=env, needs={"cpu": DEFAULT_CPU, **spec.needs})
    if (scale := settings.autoscale) is not None:
        settings = replace(settings, replicas=min(max(record.settings.replicas, scale.min), scale.max))
    mounts = command.volumes or {}
    before = command.before or ""
    template = Template(
        spec=spec,
        check=command.check,
        fixed_ports=command.fixed_ports,
        tls=command.tls,
        volumes=mounts,
        before=before,
    )
    return replace(template, check_host=_check_host(command, current)), settings


def _check_host(command: PutService | RegisterInstance, current: Template | External | None) -> str:
    """Return the `Host` header for health checks: the given one, or else the current one.

    A client that does not know the option must not drop it.
    """
    if command.check_host is not msgspec.UNSET:
        return command.check_host
    return current.check_host if current and command.check and command.check.kind == "http" else ""


def needs_restart(record: ServiceRecord) -> bool:
    """Whether a service stays without instances until it is put again: stopped, or its `before` failed."""
    return record.stopped or (record.fallback is not None and record.rollout.state == "failed")


def apply_put(db: sqlite3.Connection, command: PutService, context: Context) -> Result:
    """Create or update a service. A changed template becomes a new version, and is rolled out."""
    record = _editable_or_new(db, command, command.settings, context)
    if isinstance(record, Rejected):
        return record
    if rejected := refuse_work(db, record, command):
        return rejected
    if command.if_revision not in {None, record.revision}:
        why = "was changed meanwhile; retry" if command.if_revision else "exists; use `raftos service update`"
        return Rejected("conflict", f"the service {command.name} {why}")
    current = records.template_of(db, record.name, record.version)
    template, settings = resolve(command, record, current)
    try:
        check_spec(template.spec)
    except InvalidInput as error:
        return Rejected(error.code, error.message)
    if refusal := (
        refuse_routes(db, record, settings.routes)
        or refuse_omissions(record, command, current)
        or refuse_volumes(db, record, command, context.level)
        or volumes.refuse_new(db, template.volumes, record.origin, context)
        or Admission(db, record.origin, context.level).check_work(template.spec, together=settings.replicas)
    ):
        return refusal
    is_new = current is None or template != current.definition or bool(command.pull)
    if not is_new and settings == record.settings and not needs_restart(record):
        return Ok(ServiceChange(record.name, record.revision, record.version, changed=False))
    _resume(db, record, context)
    record.settings = settings
    if is_new:
        keeps_image = current is not None and current.spec.image == template.spec.image and not command.pull
        image = current.image if current and keeps_image else None
        records.add_version(db, record, replace(template, image=image, pull=bool(command.pull)), context)
    elif record.rollout.state == "failed":
        records.begin_rollout(db, record, record.version, context)
    return _commit(db, record, context, template.volumes)


def apply_restart(db: sqlite3.Connection, command: RestartService, context: Context) -> Result:
    """Replace a service's instances, by rolling out its current template as a new version."""
    record = editable(db, command.name, command.origin)
    if isinstance(record, Rejected):
        return record
    if (template := records.template_of(db, record.name, record.version)) is None:
        return Rejected("conflict", f"{record.name} is external, so the cluster cannot restart it")
    if record.before is not None:
        return Rejected(
            "conflict", f"the --before command of {record.name} is running; wait until it has ended"
        )
    record.stopped = False
    records.add_version(db, record, template, context)
    return _commit(db, record, context)


def apply_scale(db: sqlite3.Connection, command: ScaleService, context: Context) -> Result:
    """Set the number of a service's instances, and start the service if it is stopped."""
    record = editable(db, command.name, command.origin, by_operators=True)
    if isinstance(record, Rejected):
        return record
    if record.settings.mode != "replicas":
        return Rejected("conflict", f"{record.name} has the mode {record.settings.mode}, which has no count")
    if (scale := record.settings.autoscale) and not scale.min <= command.replicas <= scale.max:
        return Rejected(
            "conflict", f"{record.name} is autoscaled from {scale.min} to {scale.max}; update --min or --max"
        )
    if command.replicas > 1 and context.level >= VOLUMES_SINCE and volumes.of_service(db, record.name):
        return Rejected("conflict", ONE_WRITER)
    template = records.template_of(db, record.name, record.version)
    if template is not None and command.replicas > record.settings.replicas:
        admission = Admission(db, record.origin, context.level)
        if rejected := admission.check_work(template.spec, together=command.replicas):
            return rejected
    _resume(db, record, context)
    record.settings = replace(record.settings, replicas=command.replicas)
    return _commit(db, record, context)


def apply_rollback(db: sqlite3.Connection, command: RollBackService, context: Context) -> Result:
    """Roll out an earlier version: the given one, or else the last healthy one."""
    record = editable(db, command.name, command.origin)
    if isinstance(record, Rejected):
        return record
    version = command.version or (record.previous if record.version == record.stable else record.stable)
    if (template := records.template_of(db, record.name, version)) is None:
        wanted = f"version {version}" if version else "earlier version that was healthy"
        return Rejected("not_found", f"the service {record.name} has no {wanted}")
    for name in template.volumes:
        if volumes.resolve(db, name, record.origin, record.name) is None:
            return Rejected("not_found", f"version {version} needs the volume {name}, which was removed")
    if template.volumes and not record.settings.has_one_instance:
        return Rejected("conflict", f"version {version} has a volume; {ONE_WRITER}")
    node = template.spec.where.get("node")
    if refusal := volumes.refuse_use(db, template.volumes, record.name, record.origin, node):
        return refusal
    records.begin_rollout(db, record, version, context)
    return _commit(db, record, context, template.volumes)


def apply_stop(db: sqlite3.Connection, command: StopService, context: Context) -> Result:
    """Mark a service as stopped. The planner then drains its instances."""
    record = editable(db, command.name, command.origin, by_operators=True)
    if isinstance(record, Rejected):
        return record
    if record.settings.mode == "external":
        return Rejected("conflict", f"{record.name} is external; deregister its instances, or remove it")
    record.stopped = True
    return _commit(db, record, context)


def apply_remove(db: sqlite3.Connection, command: RemoveService, context: Context) -> Result:
    """Stop a service, and mark it for deletion once its last instance has ended."""
    record = editable(db, command.name, command.origin)
    if isinstance(record, Rejected):
        return record
    record.stopped = record.removing = True
    records.cancel_before(db, record, context, force=True)
    result = _commit(db, record, context)
    records.delete_if_drained(db, record, context)
    return result


def apply_chown(db: sqlite3.Connection, command: ChownService, context: Context) -> Result:
    """Give a service and its volumes to another principal, and replace its instances."""
    record = editable(db, command.name, msgspec.UNSET)
    if isinstance(record, Rejected):
        return record
    owner = principals.new_owner(db, command.principal)
    if isinstance(owner, Rejected):
        return owner
    record.owner, record.origin = owner
    if (template := records.template_of(db, record.name, record.version)) is not None:
        records.add_version(db, record, template, context)
    attached = volumes.of_service(db, record.name) if context.level >= VOLUMES_SINCE else []
    return _commit(db, record, context, [each.name for each in attached])


def apply_register(db: sqlite3.Connection, command: RegisterInstance, context: Context) -> Result:
    """Add or update an external instance, and create its service if necessary."""
    record = _editable_or_new(db, command, ServiceSettings(mode="external"), context)
    if isinstance(record, Rejected):
        return record
    if len({*db.execute(_EXTERNALS, (record.name,)), (command.address, command.port)}) > MAX_EXTERNAL:
        return Rejected("limit_reached", f"a service has at most {MAX_EXTERNAL} external instances")
    if command.routes is not None:
        if refusal := refuse_routes(db, record, command.routes):
            return refusal
        record.settings = replace(record.settings, routes=command.routes)
    row = db.execute(_EXTERNAL, (record.name, command.address, command.port)).fetchone()
    check_host = _check_host(command, records.decode_external(row[0]) if row else None)
    options = records.encode(External(command.check, command.zone, command.region, check_host))
    db.execute(_REGISTER, (record.name, command.address, command.port, options))
    return _commit(db, record, context)


def apply_deregister(db: sqlite3.Connection, command: DeregisterInstance, context: Context) -> Result:
    """Remove an external instance from its service."""
    record = records.load(db, command.name)
    if record is None:
        return records.missing(command.name)
    if not db.execute(_DEREGISTER, (record.name, command.address, command.port)).rowcount:
        return Rejected(
            "not_found", f"{record.name} has no external instance {command.address}:{command.port}"
        )
    return _commit(db, record, context)
