"""Policy checks for services."""

from __future__ import annotations

import sqlite3

from raftos.rpc.base import Identity
from raftos.state.domains.services import (
    Catalog,
    ListServices,
    ReadCatalog,
    ServiceCommand,
    Services,
    queries,
)


def check_launch(who: Identity, command: ServiceCommand) -> None:
    """Authorize a command that can start service instances."""
    who.grants.require("write", "service", command.name)
    who.grants.require("write", "tasks")


def list_services(db: sqlite3.Connection, who: Identity, query: ListServices) -> Services:
    found = queries.list_services(db, query).items
    return Services([each for each in found if who.grants.allows("read", "service", each.name)])


def read_catalog(db: sqlite3.Connection, who: Identity, query: ReadCatalog) -> Catalog:
    found = queries.read_catalog(db, query).items
    return Catalog([each for each in found if who.grants.allows("read", "service", each.name)])
