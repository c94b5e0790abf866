"""Finds what depends on a user or token, so that a removal can say what it stops and what remains."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator

from raftos.rpc.base import Identity
from raftos.rpc.users import MAX_COUNTED, MAX_DEPENDENT_TASKS, Belonging, Dependents, GetDependents
from raftos.state.domains.access import (
    CLUSTER_PRINCIPAL,
    Origin,
    creators,
    former_tokens,
    names,
    policies,
    principals,
    rotation,
)
from raftos.state.domains.access.grants import as_grant
from raftos.state.domains.access.tokens import credential_in, tokens_by_id, tokens_of
from raftos.state.domains.ledger.records import owned_by
from raftos.state.domains.services import records as services
from raftos.state.domains.tasks import owners
from raftos.state.domains.triggers import records as triggers
from raftos.state.domains.volumes import ListVolumes
from raftos.state.domains.volumes.domain import list_volumes


def dependents_of(request: GetDependents, who: Identity, db: sqlite3.Connection) -> Dependents:
    """List the tasks, data and tokens that depend on a user or token."""
    principal, is_owner = _principal_of(db, request, who)
    if principal == CLUSTER_PRINCIPAL:
        return Dependents(principal, is_owner=False, is_caller=who.principal == principal)
    kind, _, name = principal.partition(":")
    expired = former_tokens.find_expired(db, name) if kind == "token" else None
    number = expired[0] if expired else principals.number_of(db, principal)
    items = [
        Belonging(what, each)
        for what, each, origin in owned(db, principal)
        if origin.principal == principal and origin.number == number
    ]
    if (subject := policies.subject_of(db, principal)) and subject.name and is_owner:
        items += _data_of(db, subject.name, policies.effective(db, principal))
    created = set(creators.created_by(db, principal)) if who.role == "admin" else set()
    own_token = name if kind == "token" else ""
    created.discard(own_token)
    secrets = creators.replaced_secrets(db, principal) if who.role == "admin" else {}
    replaced = {row: token for row, token in secrets.items() if token not in created and token != own_token}
    created.update(replaced)
    caller_tokens = {who.principal.removeprefix("token:"), rotation.row_of(db, who.token)}
    return Dependents(
        principal,
        is_owner=is_owner,
        is_caller=who.principal == principal,
        is_admin=subject is not None and subject.role == "admin",
        tasks=owners.unfinished(db, number, MAX_DEPENDENT_TASKS) if number else [],
        left_tasks=_left_tasks(db, principal) if request.user else [],
        items=items,
        logins=len(tokens_of(db, name)) if kind == "user" else 0,
        created=tokens_by_id(db, sorted(created)),
        has_created_caller=not created.isdisjoint(caller_tokens),
        unattributed=len(creators.unattributed(db)) if who.role == "admin" else 0,
        left_by_tokens=_data_of(db, name, former_tokens.policies_of_name(db, name)) if request.user else [],
        replaced=replaced,
    )


def _principal_of(db: sqlite3.Connection, request: GetDependents, who: Identity) -> tuple[str, bool]:
    """Return the principal, and whether it ends with this user or token."""
    if request.user:
        return f"user:{request.user}", True
    if not (row_id := request.token or rotation.row_of(db, who.token)):
        return who.principal, False
    found = credential_in(db, row_id)
    principal = found.principal if found else f"token:{row_id}"
    secret = rotation.secret_in(db, row_id)
    return principal, principal == f"token:{secret.token if secret and secret.is_current else row_id}"


def _data_of(db: sqlite3.Connection, name: str, attached: list[str]) -> list[Belonging]:
    """List the name prefixes that these policies give to `name`, and that hold data."""
    found = []
    for prefix in policies.name_prefixes(db, name, attached):
        if count := names.count_under(db, prefix, MAX_COUNTED):
            kind, _, pattern = as_grant(prefix).partition(":")
            found.append(Belonging(kind, pattern, count, is_prefix=True))
    return found


def _left_tasks(db: sqlite3.Connection, principal: str) -> list[str]:
    """List a removed principal's running tasks, except instances of services with a new owner."""
    adopted = {each.name for each in services.load_all(db) if principals.role_of(db, each.origin)}
    return [
        submission
        for submission, kept in owners.running_without_owner(db)
        if kept.origin
        and kept.origin.principal == principal
        and not (kept.service and kept.service.name in adopted)
    ]


def owned(db: sqlite3.Connection, principal: str) -> Iterator[tuple[str, str, Origin]]:
    """Yield the kind, name and owner of what the principal may own. The caller compares the owner."""
    yield from (("trigger", each.name, each.origin) for each in triggers.load_all(db))
    yield from (("service", each.name, each.origin) for each in services.load_all(db))
    for volume in list_volumes(db, ListVolumes()).items:
        if volume.state != "removing":
            yield "volume", volume.name, Origin(volume.principal, number=volume.principal_number)
    for account, number in owned_by(db, principal):
        yield "ledger", account, Origin(principal, number=number)
