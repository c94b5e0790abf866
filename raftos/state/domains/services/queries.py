"""Reads services and discovers their instances."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from functools import lru_cache
from typing import Any

import msgspec
from msgspec.structs import asdict, replace

from raftos.errors import NotFound
from raftos.state.clock import wall_of
from raftos.state.domains.agents.domain import decode_details
from raftos.state.domains.secrets import domain as secrets
from raftos.state.domains.services import records
from raftos.state.domains.services.records import ServiceRecord
from raftos.state.domains.services.settings import is_ip_address
from raftos.state.domains.services.types import (
    Catalog,
    CatalogEntry,
    FindInstances,
    ListServices,
    ReadCatalog,
    Service,
    ServiceDetail,
    ServiceInstance,
    ServiceInstances,
    Services,
    ServiceVersion,
    ShowService,
)
from raftos.state.domains.tasks import CANCELLED, NUMBER_BITS, RUNNING, STOPPING, name_of
from raftos.state.domains.tasks.instance import InstanceOptions
from raftos.state.domains.tasks.lifecycle import decode_kept
from raftos.state.domains.tasks.spec import Spec, defined_command, job_of

_INSTANCES = f"""
SELECT task >> {NUMBER_BITS}, instance.node, instance.version, detail, tasks.ports, agents.more, tls, CASE
    WHEN tasks.state < {RUNNING} THEN 'pending'
    WHEN agents.state IS NOT 'alive' THEN 'unreachable'
    WHEN tasks.state > {RUNNING} THEN 'stopping'
    ELSE phase END
FROM service_instances AS instance JOIN tasks ON tasks.id = task
    LEFT JOIN agents ON agents.name = instance.node
WHERE service = ? ORDER BY task
"""
_EXTERNALS = (
    "SELECT address, port, phase, detail, options FROM service_externals WHERE service = ? ORDER BY 1, 2"
)
_TLS_INSTANCE = f"""
SELECT service, instance.node FROM service_instances AS instance JOIN tasks ON tasks.id = task
WHERE task = ? << {NUMBER_BITS} AND tls AND state <= {STOPPING}
"""
_INSTANCE_ROWS = f"""
SELECT task, version, instance.node, phase, detail,
    max(instance.since_ms, ifnull(tasks.since_ms, 0)), ifnull(state, {CANCELLED}), ifnull(attempt, 0),
    instance.since_ms
FROM service_instances AS instance LEFT JOIN tasks ON tasks.id = task WHERE service = ? ORDER BY task
"""
_EXTERNAL_OPTIONS = "SELECT address, port, phase, options FROM service_externals WHERE service = ?"
_TEMPLATES_WITH = "SELECT template FROM service_versions WHERE instr(template, ?)"
_VERSIONS = (
    "SELECT version, created_ms, template FROM service_versions WHERE service = ? ORDER BY version DESC"
)
_SUBMISSIONS = f"""
SELECT kept FROM service_instances JOIN submissions ON submissions.id = task >> {NUMBER_BITS}
WHERE service = ?
"""
_WALL = f"SELECT {wall_of('?1')}"

_decode_ports = msgspec.msgpack.Decoder(dict[str, int]).decode


@lru_cache(maxsize=1_024)
def _location(details: bytes | None) -> tuple[str, str, str]:
    """The address, zone and region of a node."""
    if details is None:
        return "", "", ""
    node = decode_details(details)
    address = node.address if isinstance(node.address, str) and is_ip_address(node.address) else ""
    return address, node.labels.get("zone", ""), node.labels.get("region", "")


@lru_cache(maxsize=2_048)
def _instance(row: tuple[Any, ...]) -> ServiceInstance:
    """Convert a row of `_INSTANCES` to a service instance."""
    task, node, version, detail, encoded_ports, details, tls, state = row
    address, zone, region = _location(details)
    ports = _decode_ports(encoded_ports) if encoded_ports else {}
    ports = {name: port for name, port in ports.items() if 0 < port < 2**16}  # As an agent reported them.
    first = next(iter(ports.values()), None)
    return ServiceInstance(
        id=str(task),
        address=address,
        port=first,
        ports=ports,
        node=node,
        zone=zone,
        region=region,
        version=version,
        state=state,
        detail=detail,
        tls=bool(tls),
    )


def _external(address: str, port: int, phase: str, detail: str, blob: bytes) -> ServiceInstance:
    """Convert a row of `_EXTERNALS` to a service instance."""
    options = records.decode_external(blob)
    instance = ServiceInstance(
        id="",
        address=address,
        port=port,
        ports={},
        node=None,
        zone=options.zone,
        region=options.region,
        version=None,
        state=phase,
        detail=detail,
    )
    return replace(instance, id=instance.endpoint)


def instances_of(db: sqlite3.Connection, name: str) -> list[ServiceInstance]:
    """All instances of a service, in any state."""
    managed = list(map(_instance, db.execute(_INSTANCES, (name,))))
    return managed or [_external(*row) for row in db.execute(_EXTERNALS, (name,))]


def _discoverable(db: sqlite3.Connection, name: str) -> list[ServiceInstance]:
    """Return a service's healthy instances that have an address."""
    return [each for each in instances_of(db, name) if each.state == "healthy" and each.address]


def read_catalog(db: sqlite3.Connection, query: ReadCatalog) -> Catalog:
    """Return the routes and the reachable instances of each service, for proxies."""
    items = []
    for record in records.load_all(db):
        if record.settings.routes or not query.routed:
            routes = record.settings.routes
            instances = [each for each in instances_of(db, record.name) if each.address and each.port]
            entry = CatalogEntry(
                name=record.name,
                routes=tuple(each for each in routes if not each.is_wildcard),
                rate_limit=record.settings.rate_limit,
                instances=[each for each in instances if each.state == "healthy"],
                wildcard_routes=tuple(each for each in routes if each.is_wildcard),
                unhealthy=[each for each in instances if each.state == "unhealthy" and each.node],
            )
            items.append(entry)
    return Catalog(items)


def find_instances(db: sqlite3.Connection, query: FindInstances) -> ServiceInstances:
    """Return a service's healthy instances, nearest first. Raises NotFound."""
    healthy = _discoverable(db, query.name)
    if not healthy and records.load(db, query.name) is None:
        raise NotFound(records.missing(query.name).message)
    if len(healthy) < 2 or not (query.near or query.zone or query.region):
        return ServiceInstances(healthy)
    zone = region = ""
    if query.near:
        row = db.execute("SELECT more FROM agents WHERE name = ?", (query.near,)).fetchone()
        _, zone, region = _location(row[0] if row else None)
    zone = query.zone or zone
    region = query.region or region
    healthy.sort(key=lambda each: distance(each, query.near, zone, region))
    return ServiceInstances(healthy)


def distance(instance: ServiceInstance, node: str, zone: str, region: str) -> tuple[bool, bool, bool]:
    """The sort key for nearest first. Zone names may repeat between regions, so the region comes first."""
    return (
        instance.node != node,
        bool(region) and instance.region != region,
        bool(zone) and instance.zone != zone,
    )


def instance_options(db: sqlite3.Connection, name: str) -> list[InstanceOptions]:
    """Return the options with which each of a service's instances was launched."""
    return list(filter(None, (decode_kept(blob).service for (blob,) in db.execute(_SUBMISSIONS, (name,)))))


def _outdated_secrets(db: sqlite3.Connection, service: str, names: list[str]) -> list[str]:
    """The secrets that were replaced or removed after an instance was launched."""
    launched = instance_options(db, service) if names else []
    outdated = []
    for secret in (secrets.metadata(db, name) for name in names):
        # An instance that was launched before its secret existed has waited for the first version.
        current = {secret.updated_ms, 0} if secret.version == 1 else {secret.updated_ms}
        if any(each.secret_times.get(secret.name, secret.updated_ms) not in current for each in launched):
            outdated.append(secret.name)
    return outdated


def _wall(db: sqlite3.Connection, time_ms: int) -> int:
    """Convert a cluster time to wall-clock time."""
    return int(db.execute(_WALL, (time_ms,)).fetchone()[0])


def _summary(db: sqlite3.Connection, record: ServiceRecord, instances: list[ServiceInstance]) -> Service:
    """Derive a service's status from its record and its instances."""
    is_external = record.settings.mode == "external"
    desired = len(instances) if is_external else record.desired
    healthy = [each for each in instances if each.state == "healthy"]
    updated = sum(each.version in {None, record.version} for each in healthy)
    current = records.template_of(db, record.name, record.version)
    secret_names = current.spec.secret_names if current else []
    if record.stopped or (record.settings.mode == "replicas" and not desired):
        state = "removing" if record.removing else "stopping" if instances else "stopped"
    elif current and records.suspension(db, record, current.spec):
        state = "suspended"
    elif record.rollout.state == "running" or updated < len(healthy):
        state = "updating"
    else:
        state = "healthy" if 0 < desired <= updated and record.rollout.state != "failed" else "degraded"
    failure = record.failure
    return Service(
        name=record.name,
        state=state,
        owner=record.owner,
        principal=record.origin.principal,
        revision=record.revision,
        version=record.version,
        desired=desired,
        healthy=len(healthy),
        updated=updated,
        total=len(instances),
        settings=record.settings,
        rollout=replace(record.rollout, since_ms=_wall(db, record.rollout.since_ms)),
        failure=None if failure is None else replace(failure, at_ms=_wall(db, failure.at_ms)),
        waits_for=record.waits_for,
        secrets=secret_names,
        outdated_secrets=_outdated_secrets(db, record.name, secret_names),
    )


def list_services(db: sqlite3.Connection, _query: ListServices) -> Services:
    return Services([_summary(db, record, instances_of(db, record.name)) for record in records.load_all(db)])


def show_service(db: sqlite3.Connection, query: ShowService) -> ServiceDetail:
    """Return a service's status, instances and versions. Raises NotFound."""
    record = records.load(db, query.name)
    if record is None:
        raise NotFound(records.missing(query.name).message)
    instances = instances_of(db, record.name)
    versions = []
    for version, created_ms, blob in db.execute(_VERSIONS, (record.name,)).fetchall():
        stored = records.decode_template(blob)
        spec = replace(stored.spec, env={})
        names = sorted(stored.spec.env)
        versions.append(
            ServiceVersion(
                version=version,
                created_ms=_wall(db, created_ms),
                spec=spec,
                env=names,
                check=stored.check,
                fixed_ports=stored.fixed_ports,
                tls=stored.tls,
                volumes=stored.volumes,
                before=stored.before,
                image_digest=stored.image.manifest if stored.image else "",
                check_host=stored.check_host,
                command=defined_command(job_of(spec), spec.argv),
            )
        )
    return ServiceDetail(
        **asdict(_summary(db, record, instances)),
        instances=instances,
        versions=versions,
        before_task=name_of(record.before.task) if record.before else None,
        previous=list(map(name_of, record.ended)),
    )


def tls_instance(db: sqlite3.Connection, instance: int) -> tuple[str, str] | None:
    """The service and the node of an unfinished instance with TLS."""
    row: tuple[str, str] | None = db.execute(_TLS_INSTANCE, (instance,)).fetchone()
    return row


def instance_rows(
    db: sqlite3.Connection, name: str
) -> Iterator[tuple[int, int, str, str, str, int, int, int, int]]:
    """Rows of task, version, node, phase, detail, time of the last change, task state, attempt, and the time
    of the last change of phase.
    """
    return db.execute(_INSTANCE_ROWS, (name,))


def externals_of(db: sqlite3.Connection, name: str) -> Iterator[tuple[str, int, str, records.External]]:
    """The address, port, phase and options of each external instance."""
    for address, port, phase, options in db.execute(_EXTERNAL_OPTIONS, (name,)):
        yield address, port, phase, records.decode_external(options)


def specs_containing(db: sqlite3.Connection, needle: bytes) -> Iterator[Spec]:
    """The specs of the stored service versions whose encoding contains `needle`."""
    return (records.decode_template(blob).spec for (blob,) in db.execute(_TEMPLATES_WITH, (needle,)))
