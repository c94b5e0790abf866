"""The rows of volumes, the functions with which services use them, and `DOMAIN`."""

from __future__ import annotations

import sqlite3
from collections.abc import Collection, Iterator

import msgspec
from msgspec.structs import astuple, replace

from raftos.levels import VOLUMES_SINCE
from raftos.state.command import Ok, Rejected, Result
from raftos.state.domain import Context, Domain
from raftos.state.domains.access import CLUSTER_PRINCIPAL, Origin, principals
from raftos.state.domains.volumes.types import (
    ANSWERS,
    MAX_VOLUMES,
    VOLUMES,
    ChownVolume,
    ForgetVolume,
    ListVolumes,
    RemoveVolume,
    Volume,
    Volumes,
)
from raftos.state.limits import shown
from raftos.state.tally import Tally


def find(db: sqlite3.Connection, name: str) -> Volume | None:
    row = db.execute("SELECT * FROM volumes WHERE name = ?", (name,)).fetchone()
    return Volume(*row) if row else None


def of_service(db: sqlite3.Connection, service: str) -> list[Volume]:
    return [
        Volume(*row) for row in db.execute("SELECT * FROM volumes WHERE service = ? ORDER BY 1", (service,))
    ]


def list_volumes(db: sqlite3.Connection, _query: ListVolumes) -> Volumes:
    return Volumes([Volume(*row) for row in db.execute("SELECT * FROM volumes ORDER BY name")])


def save(db: sqlite3.Connection, volume: Volume) -> None:
    db.execute("REPLACE INTO volumes VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?)", astuple(volume))


def belongs_to(db: sqlite3.Connection, volume: Volume, origin: Origin) -> bool:
    number = principals.number_of(db, origin.principal) if origin.number is None else origin.number
    return (volume.principal, volume.principal_number) == (origin.principal, number)


def refuse_use(
    db: sqlite3.Connection, names: Collection[str], service: str, origin: Origin, node: str | None
) -> Rejected | None:
    """Why a service cannot use those of these volumes that exist. `node` is the one that it asks for."""
    for volume in filter(None, (find(db, name) for name in names)):
        subject = f"the volume {volume.name}"
        if not belongs_to(db, volume, origin):
            return Rejected("denied", f"{subject} belongs to another owner; choose another name")
        if volume.state == "removing":
            return Rejected("conflict", f"{subject} is being removed; wait, or choose another name")
        if volume.service not in {"", service}:
            return Rejected("conflict", f"{subject} is used by the service {volume.service}")
        if volume.node and volume.node != (node := node or volume.node):
            return Rejected("conflict", f"{subject} is on {volume.node}, so the service cannot run on {node}")
    return None


def refuse_new(db: sqlite3.Connection, names: Collection[str], context: Context) -> Rejected | None:
    if (count := sum(find(db, name) is None for name in names)) and (
        context.counts[VOLUMES] + count > context.most[VOLUMES]
    ):
        return Rejected("limit_reached", f"the quota `{VOLUMES}` of {context.most[VOLUMES]} is reached")
    return None


def attach(
    db: sqlite3.Connection, name: str, service: str, owner: str, origin: Origin, context: Context
) -> None:
    """Give a volume to a service, and create it if necessary. `origin` has its number."""
    if (volume := find(db, name)) is None:
        # A restored cluster can repeat a revision, so the time is part of the directory's name.
        directory, created_ms = (
            f"{name}-{context.revision}-{context.time_ms}",
            context.wall_of(context.time_ms),
        )
        volume = Volume(name, "new", "", "", "", "", 0, directory, created_ms)
        context.counts[VOLUMES] += 1
    number = origin.number or 0
    save(
        db, replace(volume, service=service, owner=owner, principal=origin.principal, principal_number=number)
    )


def _missing(name: str) -> Rejected:
    return Rejected("not_found", f"there is no volume {shown(name)}; see `raftos volume ls`")


def apply_chown(db: sqlite3.Connection, command: ChownVolume, context: Context) -> Result:
    if (volume := find(db, command.name)) is None:
        return _missing(command.name)
    if isinstance(owner := principals.new_owner(db, command.principal), Rejected):
        return owner
    name, origin = owner
    if volume.service and not belongs_to(db, volume, origin):
        return Rejected(
            "conflict", f"the volume {volume.name} changes owner with the service {volume.service}"
        )
    attach(db, volume.name, volume.service, name, principals.bind(db, origin, context), context)
    return Ok(find(db, volume.name))


def apply_remove(db: sqlite3.Connection, command: RemoveVolume, context: Context) -> Result:
    caller = Origin(CLUSTER_PRINCIPAL) if command.origin is msgspec.UNSET else command.origin
    if (volume := find(db, command.name)) is None:
        return _missing(command.name)
    if caller.delegate:
        return Rejected("denied", "a JWT or task credential cannot remove a volume; use a login's own token")
    if not belongs_to(db, volume, caller) and principals.role_of(db, caller) != "admin":
        return Rejected("denied", f"the volume {volume.name} belongs to another owner; this needs an admin")
    if volume.service:
        return Rejected(
            "conflict",
            f"the volume {volume.name} is used by the service {volume.service}; remove that first",
        )
    save(db, volume := replace(volume, state="removing"))
    return (
        Ok(volume) if volume.node else apply_forget(db, ForgetVolume(volume.name, volume.directory), context)
    )


def apply_forget(db: sqlite3.Connection, command: ForgetVolume, context: Context) -> Result:
    volume = find(db, command.name)
    if volume is None or (volume.state, volume.directory) != ("removing", command.directory):
        return Rejected("conflict", "the volume is not being removed")
    db.execute("DELETE FROM volumes WHERE name = ?", (volume.name,))
    context.counts[VOLUMES] -= 1
    return Ok(volume)


def check(db: sqlite3.Connection) -> Iterator[str]:
    volumes = list_volumes(db, ListVolumes()).items
    [(tallied,)] = db.execute("SELECT value FROM tallies WHERE name = ?", (VOLUMES,))
    if tallied != len(volumes):
        yield f"{tallied} volumes are counted, and {len(volumes)} exist"
    for each in volumes:
        if (each.state != "new" and not each.node) or (each.state == "removing" and each.service):
            yield f"the volume {each.name} is {each.state}, with the wrong node or service"


DOMAIN = Domain(
    name="volumes",
    schema="",
    since=VOLUMES_SINCE,
    commands={RemoveVolume: apply_remove, ChownVolume: apply_chown, ForgetVolume: apply_forget},
    queries={ListVolumes: list_volumes},
    answers=ANSWERS,
    tallies={VOLUMES: Tally(MAX_VOLUMES, VOLUMES_SINCE)},
    check=check,
)
