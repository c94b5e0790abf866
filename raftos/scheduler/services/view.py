"""The replicated state of services, as the planner reads it."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable

import msgspec

from raftos.levels import ROLLOUTS_SINCE, VOLUMES_SINCE
from raftos.state.domains.access import principals
from raftos.state.domains.agents import ISOLATED
from raftos.state.domains.services import HealthCheck, queries, records
from raftos.state.domains.services.records import ServiceRecord, Template
from raftos.state.domains.tasks import RUNNING, Demand
from raftos.state.domains.tasks.instance import InstanceOptions, VolumeMount
from raftos.state.domains.tasks.lifecycle import Kept, demand_of
from raftos.state.domains.tasks.queries import state_of, submission_of_task
from raftos.state.domains.volumes import Volume
from raftos.state.domains.volumes import domain as volumes
from raftos.state.tally import enabled_level


class Footprint(msgspec.Struct, frozen=True):
    """The resources and fixed ports that a service instance occupies on a node."""

    demand: Demand = Demand()
    ports: frozenset[int] = frozenset()
    has_volumes: bool = False
    service: str = ""


class Instance(msgspec.Struct):
    task: int
    version: int
    node: str
    phase: str
    detail: str
    since_ms: int
    """When its phase or the state of its task last changed."""
    task_state: int
    attempt: int
    phase_since_ms: int = 0
    footprint: Footprint = Footprint()


class ExternalInstance(msgspec.Struct, frozen=True):
    endpoint: tuple[str, int]
    phase: str
    check: HealthCheck
    check_host: str = ""


class ServiceView(msgspec.Struct):
    record: ServiceRecord
    instances: list[Instance] = []
    externals: list[ExternalInstance] = []
    footprint: Footprint = Footprint()
    """The resources and ports that a new instance would occupy."""
    suspended: str = ""
    """Why the service's owner cannot launch tasks; empty if the owner can."""
    volumes: list[Volume] = []
    """Those of a new instance."""
    held_volumes: list[Volume] = []
    """Also those that an old instance uses, or that a rollback would need."""
    unpinned: set[int] = set()
    """Which of the current, target and stable versions have an image whose digest is not pinned yet."""
    stop_timeout_ms: int = 0
    """The longest that an instance of the current or the stable version may take to stop."""
    before_state: int | None = None
    """The state of the task of the `before` command, if there is one."""
    has_nodes: bool = True
    """Whether the planner found a node that could run an instance if it were empty."""

    @property
    def progressed_ms(self) -> int:
        """When the rollout last made progress."""
        current = (each for each in self.instances if each.version == self.record.version)
        return max(
            (self.record.rollout.since_ms, *(each.since_ms for each in current if each.task_state == RUNNING))
        )

    @property
    def rollout_timeout_ms(self) -> int:
        settings = self.record.settings
        return (
            settings.healthy_deadline_ms + settings.min_healthy_ms + settings.drain_ms + self.stop_timeout_ms
        )

    @property
    def is_locked(self) -> bool:
        return any(each.state == "locked" for each in self.held_volumes)


def read_services(db: sqlite3.Connection, names: Iterable[str] | None = None) -> list[ServiceView]:
    """Those of the named services that exist; by default all."""
    found = (
        records.load_all(db) if names is None else filter(None, (records.load(db, name) for name in names))
    )
    return [
        _view(db, each, [Instance(*row) for row in queries.instance_rows(db, each.name)]) for each in found
    ]


def _view(db: sqlite3.Connection, record: ServiceRecord, instances: list[Instance]) -> ServiceView:
    template = records.template_of(db, record.name, record.target or record.version)
    if template is None:
        externals = [
            ExternalInstance((address, port), phase, options.check, options.check_host)
            for address, port, phase, options in queries.externals_of(db, record.name)
        ]
        return ServiceView(record, externals=externals)
    spec = template.spec
    if principals.needs_isolation(db, record.origin):
        spec = msgspec.structs.replace(spec, where={**spec.where, ISOLATED: "yes"})
    held = volumes.of_service(db, record.name) if enabled_level(db) >= VOLUMES_SINCE else []
    attached = [each for each in held if each.short_name in template.volumes]
    if node := next((each.node for each in attached if each.node), None):
        spec = msgspec.structs.replace(spec, where={**spec.where, "node": node})
    mounts = tuple(VolumeMount(each.name, each.directory) for each in attached)
    options = InstanceOptions(record.name, 0, HealthCheck("none"), template.fixed_ports, volumes=mounts)
    footprint = _footprint(Kept(spec, service=options))
    footprints = {record.target: footprint}
    for instance in instances:
        if instance.version not in footprints:
            kept = submission_of_task(db, instance.task)
            footprints[instance.version] = _footprint(kept) if kept else Footprint()
        instance.footprint = footprints[instance.version]
    templates = {record.target or record.version: template}
    for version in {record.version, record.stable} - {0, *templates}:
        templates[version] = records.template_of(db, record.name, version) or template
    return ServiceView(
        record,
        instances,
        footprint=footprint,
        suspended=records.suspension(db, record, spec),
        volumes=attached,
        held_volumes=held,
        unpinned={version for version, each in templates.items() if _awaits_digest(db, each)},
        stop_timeout_ms=max(each.spec.stop_timeout_ms for each in templates.values()),
        before_state=state_of(db, record.before.task) if record.before else None,
    )


def _awaits_digest(db: sqlite3.Connection, template: Template) -> bool:
    has_tag = template.spec.image is not None and "@" not in template.spec.image
    return has_tag and template.image is None and enabled_level(db) >= ROLLOUTS_SINCE


def _footprint(kept: Kept) -> Footprint:
    assert kept.service is not None
    return Footprint(
        demand_of(kept),
        frozenset(kept.service.fixed_ports.values()),
        bool(kept.service.volumes),
        kept.service.name,
    )
