"""The invariants of services, and `DOMAIN`. The tables are in `state/migrations/level4.py`."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator

from raftos.levels import SERVICES_SINCE
from raftos.state.domain import Domain
from raftos.state.domains.services import apply, lost, queries, records, types
from raftos.state.domains.services.settings import KEPT_VERSIONS, MAX_SERVICES, SERVICES
from raftos.state.domains.services.steps import STEPS, apply_step
from raftos.state.tally import ROW_BYTES, Tally

_ORPHANS = """
SELECT service FROM service_instances UNION SELECT service FROM service_versions
UNION SELECT service FROM service_routes UNION SELECT service FROM service_externals
EXCEPT SELECT name FROM services
"""
_VERSIONS = "SELECT version FROM service_versions WHERE service = ?"


def kept_bytes(db: sqlite3.Connection) -> int:
    """Return how many bytes the versions of services add to the state size."""
    return int(
        db.execute("SELECT total(? + length(template)) FROM service_versions", (ROW_BYTES,)).fetchone()[0]
    )


def check(db: sqlite3.Connection) -> Iterator[str]:
    """Yield a message for each violated invariant of the services' tables."""
    services = records.load_all(db)
    [(tallied,)] = db.execute("SELECT value FROM tallies WHERE name = ?", (SERVICES,))
    if tallied != len(services):
        yield f"{tallied} services are counted, and {len(services)} exist"
    yield from (f"the removed service {name} has rows left" for (name,) in db.execute(_ORPHANS))
    for record in services:
        versions = {version for (version,) in db.execute(_VERSIONS, (record.name,))}
        if len(versions) > KEPT_VERSIONS or not {record.version, record.stable} <= {0, *versions}:
            yield f"the service {record.name} keeps the wrong versions: {sorted(versions)}"
        if record.settings.mode == "singleton" and len(queries.instances_of(db, record.name)) > 1:
            yield f"the singleton {record.name} has several instances"
        if sum(bool(each.volumes) for each in queries.instance_options(db, record.name)) > 1:
            yield f"several instances of {record.name} have volumes"


DOMAIN = Domain(
    name="services",
    since=SERVICES_SINCE,
    commands={
        types.PutService: apply.apply_put,
        types.RestartService: apply.apply_restart,
        types.ScaleService: apply.apply_scale,
        types.RollBackService: apply.apply_rollback,
        types.StopService: apply.apply_stop,
        types.RemoveService: apply.apply_remove,
        types.ChownService: apply.apply_chown,
        types.RegisterInstance: apply.apply_register,
        types.DeregisterInstance: apply.apply_deregister,
        **dict.fromkeys(STEPS, apply_step),
    },
    queries={
        types.ListServices: queries.list_services,
        types.ReadCatalog: queries.read_catalog,
        types.ShowService: queries.show_service,
        types.FindInstances: queries.find_instances,
        types.ListLostInstances: lost.list_lost,
    },
    answers={**types.ANSWERS, **dict.fromkeys(STEPS, types.ServiceChange)},
    events=(types.ServiceChanged,),
    tallies={SERVICES: Tally(MAX_SERVICES, SERVICES_SINCE)},
    kept_bytes=kept_bytes,
    grows={types.PutService: lambda _: True},
    check=check,
)
