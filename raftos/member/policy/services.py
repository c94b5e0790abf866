"""Policy checks for services and their volumes."""

from __future__ import annotations

import sqlite3

from raftos.errors import NotFound
from raftos.rpc.base import Identity
from raftos.state.domains.access import Origin
from raftos.state.domains.services import (
    Catalog,
    ListServices,
    ReadCatalog,
    ServiceCommand,
    Services,
    queries,
)
from raftos.state.domains.volumes import ListVolumes, RemoveVolume, Volumes
from raftos.state.domains.volumes import domain as volumes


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


def list_volumes(db: sqlite3.Connection, who: Identity, query: ListVolumes) -> Volumes:
    found = volumes.list_volumes(db, query).items
    return Volumes([each for each in found if volumes.belongs_to(db, each, Origin(who.principal))])


def check_volume_owner(db: sqlite3.Connection, who: Identity, command: RemoveVolume) -> None:
    volume = volumes.find(db, command.name)
    if volume is None or not volumes.belongs_to(db, volume, Origin(who.principal)):
        raise NotFound(f"you have no volume {command.name}; your policy shows only your own volumes")
