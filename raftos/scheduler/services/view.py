"""The replicated state of all services, as the planner reads it at the start of a round."""

from __future__ import annotations

import sqlite3
from collections import defaultdict

import msgspec

from raftos.state.domains.access import principals
from raftos.state.domains.agents import ISOLATED
from raftos.state.domains.services import HealthCheck, queries, records
from raftos.state.domains.services.records import ServiceRecord
from raftos.state.domains.tasks import Demand
from raftos.state.domains.tasks.instance import InstanceOptions
from raftos.state.domains.tasks.lifecycle import Kept, demand_of
from raftos.state.domains.tasks.queries import submission_of_task


class Footprint(msgspec.Struct, frozen=True):
    """The resources and fixed ports that a service instance occupies on a node."""

    demand: Demand = Demand()
    ports: frozenset[int] = frozenset()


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
    footprint: Footprint = Footprint()


class ExternalInstance(msgspec.Struct, frozen=True):
    endpoint: tuple[str, int]
    phase: str
    check: HealthCheck


class ServiceView(msgspec.Struct):
    record: ServiceRecord
    instances: list[Instance] = []
    externals: list[ExternalInstance] = []
    footprint: Footprint = Footprint()
    """The resources and ports that a new instance would occupy."""
    suspended: str = ""
    """Why the service's owner cannot launch tasks; empty if the owner can."""


def read_services(db: sqlite3.Connection) -> list[ServiceView]:
    instances: defaultdict[str, list[Instance]] = defaultdict(list)
    for row in queries.all_instances(db):
        instances[row[0]].append(Instance(*row[1:]))
    return [_view(db, record, instances[record.name]) for record in records.load_all(db)]


def _view(db: sqlite3.Connection, record: ServiceRecord, instances: list[Instance]) -> ServiceView:
    template = records.template_of(db, record.name, record.version)
    if template is None:
        externals = [
            ExternalInstance((address, port), phase, options.check)
            for address, port, phase, options in queries.externals_of(db, record.name)
        ]
        return ServiceView(record, externals=externals)
    spec = template.spec
    if principals.needs_isolation(db, record.origin):
        spec = msgspec.structs.replace(spec, where={**spec.where, ISOLATED: "yes"})
    options = InstanceOptions(record.name, record.version, HealthCheck("none"), template.fixed_ports)
    footprints = {record.version: _footprint(Kept(spec, service=options))}
    for instance in instances:
        if instance.version not in footprints:
            kept = submission_of_task(db, instance.task)
            footprints[instance.version] = _footprint(kept) if kept else Footprint()
        instance.footprint = footprints[instance.version]
    suspended = records.suspension(db, record, spec)
    return ServiceView(record, instances, footprint=footprints[record.version], suspended=suspended)


def _footprint(kept: Kept) -> Footprint:
    assert kept.service is not None
    return Footprint(demand_of(kept), frozenset(kept.service.fixed_ports.values()))
