"""Describes what a caller may access, for the dashboard's forms and for the message of a denial."""

from __future__ import annotations

from raftos.rpc.base import Identity
from raftos.rpc.users import GetPermissions, Permissions, Place
from raftos.state.domains.access.grants import Kind, Mode, as_grant

_MANAGED = ("files:/.jobs/", "kv:.jobs/", "kv:.flows/", "kv:lock/")
"""Grants for names that clients derive, so that people do not type them."""
_WRITING_ROLES = frozenset({"user", "operator", "admin"})


def permissions_of(who: Identity, request: GetPermissions) -> Permissions:
    places = {*places_of(who, "read", request.kind), *places_of(who, "write", request.kind)}
    return Permissions(
        may_read=who.grants.allows("read", request.kind, request.name),
        may_write=who.role in _WRITING_ROLES and who.grants.allows("write", request.kind, request.name),
        places=sorted(places, key=lambda place: (place.name, place.is_prefix)),
    )


def places_of(who: Identity, mode: Mode, kind: Kind) -> list[Place]:
    """Return the granted names of a kind, as people would write them."""
    writable = who.grants.prefixes("write", kind) if who.role in _WRITING_ROLES else []
    places = []
    for prefix in who.grants.prefixes(mode, kind):
        grant = as_grant(f"{kind}:{prefix}")
        if not grant.startswith(_MANAGED):
            places.append(_as_place(grant, may_write=prefix.startswith(tuple(writable))))
    return places


def _as_place(grant: str, *, may_write: bool) -> Place:
    kind, _, pattern = grant.partition(":")
    is_one_room = kind == "chat" and not pattern.endswith("*")
    is_one_workload = kind in {"service", "trigger"} and pattern.endswith("$")
    if is_one_workload:
        return Place(pattern.removesuffix("$"), is_prefix=False, may_write=may_write)
    if kind == "files" or is_one_room:
        return Place(pattern, is_prefix=False, may_write=may_write)
    return Place(pattern.removesuffix("*"), is_prefix=True, may_write=may_write)
