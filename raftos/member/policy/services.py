"""Policy checks for services and their volumes."""

from __future__ import annotations

import sqlite3

from raftos.errors import NotFound
from raftos.rpc.base import Identity
from raftos.state.domains.access import Origin, principals
from raftos.state.domains.services import (
    Catalog,
    ListLostInstances,
    ListServices,
    LostInstances,
    ReadCatalog,
    ServiceCommand,
    Services,
    lost,
    queries,
)
from raftos.state.domains.transfers import ListTransfers, StartTransfer, Transfers
from raftos.state.domains.transfers import records as transfers
from raftos.state.domains.volumes import ListVolumes, RemoveVolume, Volumes
from raftos.state.domains.volumes import domain as volumes


def check_launch(who: Identity, command: ServiceCommand) -> None:
    """Authorize a command that can start service instances."""
    who.grants.require("write", "service", command.name)
    who.grants.require("write", "tasks")


def list_services(db: sqlite3.Connection, who: Identity, query: ListServices) -> Services:
    found = queries.list_services(db, query).items
    return Services([each for each in found if who.grants.allows("read", "service", each.name)])


def list_lost(db: sqlite3.Connection, who: Identity, query: ListLostInstances) -> LostInstances:
    """Filter by the grant on each service, because an instance may belong to the service's former owner."""
    found = lost.list_lost(db, query).items
    return LostInstances([each for each in found if who.grants.allows("read", "service", each.name)])


def read_catalog(db: sqlite3.Connection, who: Identity, query: ReadCatalog) -> Catalog:
    found = queries.read_catalog(db, query).items
    return Catalog([each for each in found if who.grants.allows("read", "service", each.name)])


def _is_visible(db: sqlite3.Connection, who: Identity, owner: Origin) -> bool:
    """Whether work belongs to the caller or to one of its teams."""
    is_listed = owner.principal in principals.visible_to(db, who.principal)
    return is_listed and principals.belongs_to(db, owner, owner.principal)


def list_volumes(db: sqlite3.Connection, who: Identity, query: ListVolumes) -> Volumes:
    found = volumes.list_volumes(db, query).items
    return Volumes([each for each in found if _is_visible(db, who, volumes.origin_of(each))])


def check_volume_owner(db: sqlite3.Connection, who: Identity, command: RemoveVolume) -> None:
    """Raise NotFound unless the named volume belongs to the caller or to one of its teams."""
    for principal in principals.visible_to(db, who.principal):
        volume = volumes.resolve(db, command.name.removesuffix(".0"), Origin(principal))
        if volume is not None and volumes.belongs_to(db, volume, Origin(principal)):
            return
    raise NotFound(f"you have no volume {command.name}; your policy shows only your own and your teams'")


def check_transfer(who: Identity, command: StartTransfer) -> None:
    """Require the grants for a volume transfer: tasks, and the path of an export or import."""
    who.grants.require("write", "tasks")
    if command.kind != "move":
        who.grants.require("write" if command.kind == "export" else "read", "files", command.path)


def check_transfer_owner(db: sqlite3.Connection, who: Identity, command: StartTransfer) -> None:
    """Raise NotFound unless the existing volume of a transfer belongs to the caller."""
    if command.volume and (command.kind != "import" or "." in command.volume):
        check_volume_owner(db, who, RemoveVolume(command.volume))


def list_transfers(db: sqlite3.Connection, who: Identity, query: ListTransfers) -> Transfers:
    found = transfers.list_transfers(db, query).items
    return Transfers([each for each in found if _is_visible(db, who, each.origin)])
