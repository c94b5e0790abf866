"""The rows of volumes, the functions with which services use them, and `DOMAIN`."""

from __future__ import annotations

import sqlite3
from collections.abc import Collection, Iterator

from msgspec.structs import astuple, replace

from raftos.levels import OWN_NAMES_SINCE, VOLUME_PATHS_SINCE, VOLUMES_SINCE
from raftos.state.command import Ok, Rejected, Result
from raftos.state.domain import Context, Domain
from raftos.state.domains.access import Origin, principals, team_work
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
from raftos.state.tally import Tally, enabled_level

_SAVE = """
REPLACE INTO volumes (name, state, node, service, owner, principal, principal_number, directory, created_ms)
VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?)
"""


def find(db: sqlite3.Connection, name: str) -> Volume | None:
    """Return the volume that is stored under exactly this name, or None."""
    row = db.execute("SELECT * FROM volumes WHERE name = ?", (name,)).fetchone()
    return Volume(*row) if row else None


def of_service(db: sqlite3.Connection, service: str) -> list[Volume]:
    """Return the volumes that are attached to a service, by name."""
    return [
        Volume(*row) for row in db.execute("SELECT * FROM volumes WHERE service = ? ORDER BY 1", (service,))
    ]


def list_volumes(db: sqlite3.Connection, _query: ListVolumes) -> Volumes:
    return Volumes([Volume(*row) for row in db.execute("SELECT * FROM volumes ORDER BY name")])


def save(db: sqlite3.Connection, volume: Volume) -> None:
    db.execute(_SAVE, astuple(volume))


def belongs_to(db: sqlite3.Connection, volume: Volume, origin: Origin) -> bool:
    """Return whether the principal of `origin` owns a volume."""
    number = principals.number_of(db, origin.principal) if origin.number is None else origin.number
    return (volume.principal, volume.principal_number) == (origin.principal, number)


def origin_of(volume: Volume) -> Origin:
    return Origin(volume.principal, number=volume.principal_number)


def _namesakes(db: sqlite3.Connection, name: str) -> list[Volume]:
    """Return the volumes of all owners with this name, stored as `NAME` or `NAME.NUMBER`."""
    query = "SELECT * FROM volumes WHERE name = ?1 OR name BETWEEN ?1 || '.' AND ?1 || '/' ORDER BY 1"
    return [Volume(*row) for row in db.execute(query, (name,))]


def _refuse_ambiguous(db: sqlite3.Connection, name: str, origin: Origin) -> Rejected | None:
    """Reject a name that several of an owner's volumes have, as after a change of owner."""
    own = [each for each in _namesakes(db, name) if belongs_to(db, each, origin)]
    return _ambiguous(name, own) if len(own) > 1 else None


def _ambiguous(name: str, found: list[Volume]) -> Rejected:
    exact_names = [f"{name}.0" if each.name == name else each.name for each in found]
    return Rejected("conflict", f"the volume {name} could be {' or '.join(exact_names)}")


def resolve(db: sqlite3.Connection, name: str, origin: Origin, service: str = "") -> Volume | None:
    """The volume that an owner or its service means by a name; below level 6, it can be another owner's."""
    if enabled_level(db) < OWN_NAMES_SINCE:
        return find(db, name)
    found = _namesakes(db, name)
    attached = (each for each in found if service and each.service == service)
    return next(attached, None) or next((each for each in found if belongs_to(db, each, origin)), None)


def editable(db: sqlite3.Connection, name: str, caller: Origin) -> Volume | Rejected:
    """The volume that its owner, a member of its team or an admin names in a command.

    `NAME.0` is the one stored as `NAME`. A bare name means the caller's own volume before a team's.
    """
    own = resolve(db, name, caller)
    if own is None:
        of_teams = [
            each
            for each in _namesakes(db, name)
            if principals.controls(db, caller.principal, origin_of(each))
        ]
        if len(of_teams) > 1:
            return _ambiguous(name, of_teams)
        own = next(iter(of_teams), None)
    exact = find(db, name.removesuffix(".0"))
    is_admin = principals.role_of(db, caller) == "admin"
    if (volume := own or exact) is None:
        return _missing(name)
    if is_admin and exact and exact != volume:
        return Rejected(
            "conflict", f"write {volume.name} for your volume, or {name}.0 for that of {exact.owner!r}"
        )
    if not is_admin and not principals.controls(db, caller.principal, origin_of(volume)):
        subject = f"the volume {volume.name}"
        return team_work.reject_non_member(db, caller, origin_of(volume), subject) or Rejected(
            "denied", f"{subject} belongs to another owner; this needs an admin"
        )
    return _refuse_ambiguous(db, name, caller) or volume


def refuse_use(
    db: sqlite3.Connection, names: Collection[str], service: str, origin: Origin, node: str | None
) -> Rejected | None:
    """Reject a service's use of existing volumes that it cannot have. `node` is the one it requires."""
    for volume in filter(None, (resolve(db, name, origin, service) for name in names)):
        subject = f"the volume {volume.name}"
        if not belongs_to(db, volume, origin):
            return Rejected("denied", f"{subject} belongs to another owner; choose another name")
        if volume.service != service and (rejected := _refuse_ambiguous(db, volume.short_name, origin)):
            return rejected
        if volume.state == "removing":
            return Rejected("conflict", f"{subject} is being removed; wait, or choose another name")
        if volume.state == "locked" and not volume.service:
            return Rejected("conflict", f"{subject} is being copied; wait until that has ended")
        if volume.service not in {"", service}:
            return Rejected("conflict", f"{subject} is used by the service {volume.service}")
        if volume.node and volume.node != (node := node or volume.node):
            return Rejected("conflict", f"{subject} is on {volume.node}, so the service cannot run on {node}")
    return None


def refuse_namesakes(
    db: sqlite3.Connection, names: Collection[str], service: str, owner: str, origin: Origin
) -> Rejected | None:
    """Reject a new volume if another login with the owner's name has a volume of that name.

    That login is probably the same person's previous token, and the service needs its data.
    """
    for name in sorted(names):
        if resolve(db, name, origin, service) is not None:
            continue
        for other in _namesakes(db, name):
            if owner and other.owner == owner and other.state != "removing":
                exact_name = f"{name}.0" if other.name == name else other.name
                return Rejected(
                    "conflict",
                    f"{service} would start on an empty volume, because {name} belongs to another login "
                    f"named {shown(owner)}; have an admin run `raftos volume chown {exact_name} "
                    f"{origin.principal}`, or choose another name for the volume",
                )
    return None


def refuse_new(
    db: sqlite3.Connection, names: Collection[str], origin: Origin, context: Context
) -> Rejected | None:
    """Reject names whose new volumes would exceed the cluster's quota."""
    if (count := sum(resolve(db, name, origin) is None for name in names)) and (
        context.counts[VOLUMES] + count > context.most[VOLUMES]
    ):
        return Rejected("limit_reached", f"the quota `{VOLUMES}` of {context.most[VOLUMES]} is reached")
    return None


def attach(
    db: sqlite3.Connection, name: str, service: str, owner: str, origin: Origin, context: Context
) -> Volume:
    """Give a volume to a service, and create it if necessary. `origin` has its number."""
    if (volume := resolve(db, name, origin, service)) is None:
        # A restored cluster can repeat a revision, so the time is part of the directory's name.
        directory = f"{name}-{context.revision}-{context.time_ms}"
        created_ms = context.wall_of(context.time_ms)
        stored_name = f"{name}.{context.revision}" if find(db, name) else name
        volume = Volume(
            name=stored_name,
            state="new",
            node="",
            service="",
            owner="",
            principal="",
            principal_number=0,
            directory=directory,
            created_ms=created_ms,
        )
        context.counts[VOLUMES] += 1
    return _hand_over(db, replace(volume, service=service), owner, origin)


def _hand_over(db: sqlite3.Connection, volume: Volume, owner: str, origin: Origin) -> Volume:
    """Store a volume with a new owner, and return it."""
    volume = replace(volume, owner=owner, principal=origin.principal, principal_number=origin.number or 0)
    save(db, volume)
    return volume


def _missing(name: str) -> Rejected:
    return Rejected("not_found", f"there is no volume {shown(name)}; see `raftos volume ls`")


def apply_chown(db: sqlite3.Connection, command: ChownVolume, context: Context) -> Result:
    """Give a volume to another principal, unless another owner's service uses it."""
    if (volume := find(db, command.name.removesuffix(".0"))) is None:
        return _missing(command.name)
    owner = principals.new_owner(db, command.principal)
    if isinstance(owner, Rejected):
        return owner
    name, origin = owner
    if volume.service and not belongs_to(db, volume, origin):
        return Rejected(
            "conflict", f"the volume {volume.name} changes owner with the service {volume.service}"
        )
    return Ok(_hand_over(db, volume, name, principals.bind(db, origin, context)))


def apply_remove(db: sqlite3.Connection, command: RemoveVolume, context: Context) -> Result:
    """Mark an unused volume for deletion by its node, or delete its record if it is on none."""
    caller = principals.caller_of(command.origin)
    volume = editable(db, command.name, caller)
    if caller.delegate and volume != _missing(command.name):
        return Rejected("denied", "a JWT or task credential cannot remove a volume; use a login's own token")
    if isinstance(volume, Rejected):
        return volume
    if volume.service:
        return Rejected(
            "conflict",
            f"the volume {volume.name} is used by the service {volume.service}; remove that first",
        )
    volume = replace(volume, state="removing")
    save(db, volume)
    return (
        Ok(volume) if volume.node else apply_forget(db, ForgetVolume(volume.name, volume.directory), context)
    )


def apply_forget(db: sqlite3.Connection, command: ForgetVolume, context: Context) -> Result:
    """Delete the record of a volume that is being removed."""
    volume = find(db, command.name)
    if volume is None or (volume.state, volume.directory) != ("removing", command.directory):
        return Rejected("conflict", "the volume is not being removed")
    db.execute("DELETE FROM volumes WHERE name = ?", (volume.name,))
    if context.level >= VOLUME_PATHS_SINCE:
        db.execute("DELETE FROM volume_paths WHERE directory = ?", (volume.directory,))
    context.counts[VOLUMES] -= 1
    return Ok(volume)


def check(db: sqlite3.Connection) -> Iterator[str]:
    """Yield a message for a wrong count of volumes, and for each with an impossible state."""
    volumes = list_volumes(db, ListVolumes()).items
    [(tallied,)] = db.execute("SELECT value FROM tallies WHERE name = ?", (VOLUMES,))
    if tallied != len(volumes):
        yield f"{tallied} volumes are counted, and {len(volumes)} exist"
    for each in volumes:
        if (each.state != "new" and not each.node) or (each.state == "removing" and each.service):
            yield f"the volume {each.name} is {each.state}, with the wrong node or service"


DOMAIN = Domain(
    name="volumes",
    since=VOLUMES_SINCE,
    commands={RemoveVolume: apply_remove, ChownVolume: apply_chown, ForgetVolume: apply_forget},
    queries={ListVolumes: list_volumes},
    answers=ANSWERS,
    tallies={VOLUMES: Tally(MAX_VOLUMES, VOLUMES_SINCE)},
    check=check,
)
