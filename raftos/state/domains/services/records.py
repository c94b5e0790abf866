"""The stored form of services and their versions. Times are cluster time."""

from __future__ import annotations

import sqlite3
from collections.abc import Sequence
from typing import Any, NamedTuple

import msgspec
from msgspec.structs import replace

from raftos.levels import ROLLOUTS_SINCE, VOLUMES_SINCE
from raftos.state.command import Ok, Rejected, encode_compact
from raftos.state.domain import Context
from raftos.state.domains.access import Origin, principals
from raftos.state.domains.access.policies import grants_of
from raftos.state.domains.services.settings import (
    KEPT_VERSIONS,
    SERVICES,
    HealthCheck,
    ServiceSettings,
    TlsOptions,
)
from raftos.state.domains.services.types import InstanceFailure, Rollout, ServiceChange, ServiceChanged
from raftos.state.domains.tasks import NUMBER_BITS, RUNNING, SUCCEEDED, Spec
from raftos.state.domains.tasks.instance import ImageDigests
from raftos.state.domains.tasks.lifecycle import cancel_submission
from raftos.state.domains.tasks.queries import state_of
from raftos.state.domains.volumes import domain as volumes
from raftos.state.limits import shown
from raftos.state.tally import ROW_BYTES, STATE_BYTES


class Template(msgspec.Struct, frozen=True, omit_defaults=True):
    """What a version runs."""

    spec: Spec
    check: HealthCheck | None = None
    fixed_ports: dict[str, int] = {}
    tls: TlsOptions | None = None
    volumes: dict[str, str] = {}
    before: str = ""
    is_prepared: bool = False
    """Whether `before` has succeeded."""
    image: ImageDigests | None = None
    pull: bool = False
    """Whether the first instance looks up the image's tag again."""
    check_host: str = ""

    @property
    def definition(self) -> Template:
        """The part that the user gave."""
        return replace(self, is_prepared=False, image=None, pull=False)


class BeforeTask(msgspec.Struct, frozen=True):
    task: int
    version: int


class ServiceRecord(msgspec.Struct, omit_defaults=True):
    name: str
    owner: str
    origin: Origin
    settings: ServiceSettings
    rollout: Rollout
    revision: int = 0
    version: int = 0
    stable: int = 0
    """The last version whose rollout completed; 0 if none."""
    previous: int = 0
    """The stable version before that."""
    launches: int = 0
    stopped: bool = False
    removing: bool = False
    failure: InstanceFailure | None = None
    waits_for: str = ""
    nodes: int = 0
    """For `every_node`: how many nodes qualify."""
    fallback: int | None = None
    """While `version` waits for its `before` command: the version that keeps running, or 0."""
    before: BeforeTask | None = None
    """The unfinished `before` command. It may be that of an earlier version, and is then left to finish."""
    ended: tuple[int, ...] = ()

    @property
    def target(self) -> int:
        """The version of new instances; 0 if none may start."""
        return self.version if self.fallback is None else self.fallback

    @property
    def desired(self) -> int:
        """The number of instances that should run."""
        if self.stopped:
            return 0
        return self.nodes if self.settings.mode == "every_node" else self.settings.replicas


class External(msgspec.Struct, frozen=True, omit_defaults=True):
    check: HealthCheck
    zone: str
    region: str
    check_host: str = ""


encode = encode_compact
decode_record = msgspec.msgpack.Decoder(ServiceRecord).decode
decode_template = msgspec.msgpack.Decoder(Template).decode
decode_external = msgspec.msgpack.Decoder(External).decode

_VERSIONS = "SELECT version, length(template) FROM service_versions WHERE service = ? ORDER BY version"
_RUNNING_VERSIONS = "SELECT DISTINCT version FROM service_instances WHERE service = ?"
_TEMPLATE = "SELECT template FROM service_versions WHERE service = ? AND version = ?"


def missing(name: str) -> Rejected:
    return Rejected("not_found", f"there is no service {shown(name)}; `raftos service ls` lists them")


def load(db: sqlite3.Connection, name: str) -> ServiceRecord | None:
    row = db.execute("SELECT record FROM services WHERE name = ?", (name,)).fetchone()
    return decode_record(row[0]) if row else None


def load_all(db: sqlite3.Connection) -> list[ServiceRecord]:
    return [decode_record(blob) for (blob,) in db.execute("SELECT record FROM services ORDER BY name")]


def save(db: sqlite3.Connection, record: ServiceRecord, context: Context) -> Ok:
    """Store a service's record, release the volumes that it no longer needs, and notify watchers."""
    db.execute("REPLACE INTO services (name, record) VALUES (?, ?)", (record.name, encode(record)))
    _release_volumes(db, record, context)
    context.emit(ServiceChanged(record.name))
    return Ok(ServiceChange(record.name, record.revision, record.version))


def _release_volumes(db: sqlite3.Connection, record: ServiceRecord, context: Context) -> None:
    """Release the volumes that no instance uses, and that an automatic rollback would not need."""
    if context.level < VOLUMES_SINCE or not (attached := volumes.of_service(db, record.name)):
        return
    versions = {version for (version,) in db.execute(_RUNNING_VERSIONS, (record.name,))}
    if not record.removing:
        versions |= {record.version, record.target, record.stable} - {0}
    templates = [template_of(db, record.name, version) for version in sorted(versions)]
    for volume in attached:
        if all(each is not None and volume.short_name not in each.volumes for each in templates):
            volumes.save(db, replace(volume, service=""))


def cancel_before(db: sqlite3.Connection, record: ServiceRecord, context: Context, *, force: bool) -> None:
    """Cancel the `before` command; without `force`, only if it has not started."""
    if record.before and state_of(db, record.before.task) < (SUCCEEDED if force else RUNNING):
        cancel_submission(db, record.before.task >> NUMBER_BITS, 1, "its rollout has ended", context)


def has_instances(db: sqlite3.Connection, name: str) -> bool:
    return db.execute("SELECT 1 FROM service_instances WHERE service = ?", (name,)).fetchone() is not None


def delete_if_drained(db: sqlite3.Connection, record: ServiceRecord, context: Context) -> None:
    """Delete a service that is being removed, once its last instance has ended."""
    if record.removing and record.before is None and not has_instances(db, record.name):
        _drop_versions(db, record.name, db.execute(_VERSIONS, (record.name,)).fetchall(), context)
        db.execute("DELETE FROM service_externals WHERE service = ?", (record.name,))
        db.execute("DELETE FROM service_routes WHERE service = ?", (record.name,))
        db.execute("DELETE FROM services WHERE name = ?", (record.name,))
        context.counts[SERVICES] -= 1


def template_of(db: sqlite3.Connection, name: str, version: int) -> Template | None:
    """Return what a version of a service runs; None if that version is not stored."""
    row = db.execute(_TEMPLATE, (name, version)).fetchone()
    return decode_template(row[0]) if row else None


def amend_version(db: sqlite3.Connection, name: str, version: int, context: Context, **changes: Any) -> None:
    """Record what a rollout has learned about a version, if that is still kept."""
    if (old := template_of(db, name, version)) is not None:
        blob = encode(replace(old, **changes))
        db.execute(
            "UPDATE service_versions SET template = ? WHERE service = ? AND version = ?",
            (blob, name, version),
        )
        context.counts[STATE_BYTES] += len(blob) - len(encode(old))


def repin(db: sqlite3.Connection, name: str, node: str, context: Context) -> None:
    """Make the versions that have volumes and ask for a node follow the volumes to their new one."""
    for version, _ in db.execute(_VERSIONS, (name,)).fetchall():
        if (old := template_of(db, name, version)) and old.volumes and "node" in old.spec.where:
            amend_version(
                db, name, version, context, spec=replace(old.spec, where=old.spec.where | {"node": node})
            )


class _VersionSize(NamedTuple):
    """A row of `_VERSIONS`."""

    version: int
    size_bytes: int


def add_version(db: sqlite3.Connection, record: ServiceRecord, template: Template, context: Context) -> None:
    """Store a version and begin its rollout. The oldest goes, unless a rollback would need it."""
    kept = [_VersionSize(*row) for row in db.execute(_VERSIONS, (record.name,))]
    version = kept[-1].version + 1 if kept else 1
    blob = encode(template)
    if len(kept) >= KEPT_VERSIONS:
        needed = {record.stable, record.previous, record.target if context.level >= ROLLOUTS_SINCE else 0}
        unneeded = [row for row in kept if row.version not in needed]
        _drop_versions(db, record.name, unneeded[:1], context)
    db.execute(
        "INSERT INTO service_versions (service, version, created_ms, template) VALUES (?, ?, ?, ?)",
        (record.name, version, context.time_ms, blob),
    )
    context.counts[STATE_BYTES] += ROW_BYTES + len(blob)
    begin_rollout(db, record, version, context)


def begin_rollout(db: sqlite3.Connection, record: ServiceRecord, version: int, context: Context) -> None:
    """Start to roll out a version. The current one keeps running until `before` has succeeded."""
    template = template_of(db, record.name, version)
    record.fallback = record.target if template and template.before and not template.is_prepared else None
    record.version = version
    record.failure = None
    record.rollout = Rollout(version, "running", context.time_ms)


def _drop_versions(
    db: sqlite3.Connection, name: str, rows: Sequence[tuple[int, int]], context: Context
) -> None:
    """Delete versions of a service, each given with the size of its template."""
    for version, size_bytes in rows:
        db.execute("DELETE FROM service_versions WHERE service = ? AND version = ?", (name, version))
        context.counts[STATE_BYTES] -= ROW_BYTES + size_bytes


def suspension(db: sqlite3.Connection, record: ServiceRecord, spec: Spec) -> str | None:
    """Return why the owner cannot start instances now, or None if it can."""
    if reason := principals.launch_rejection(db, record.origin, spec.image):
        return reason
    grants = grants_of(db, record.origin.principal)
    if grants.allows("write", "tasks") and grants.allows("write", "service", record.name):
        return None
    return f"its owner needs write grants for tasks and service:{record.name}"
