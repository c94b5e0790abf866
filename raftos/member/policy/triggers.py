"""Policy checks for triggers."""

from __future__ import annotations

import sqlite3
from functools import partial

import msgspec

from raftos.errors import Denied
from raftos.member.auth.ownership import origin_of
from raftos.member.handlers.trigger_sources import check_source, event_types
from raftos.member.policy.events import check_watch
from raftos.member.policy.rules import OwnRequests
from raftos.rpc.base import Identity
from raftos.state.command import Rejected
from raftos.state.domains.access import policies, principals
from raftos.state.domains.access.grants import MissingGrant
from raftos.state.domains.access.team_work import WorkOwner
from raftos.state.domains.triggers import ListTriggers, PutTrigger, TriggerCommand, Triggers, queries, records
from raftos.state.domains.triggers.apply import editable, first_owner
from raftos.state.limits import shown


def check_launch(who: Identity, command: TriggerCommand) -> None:
    """Authorize a command that can start a trigger's runs."""
    who.grants.require("write", "trigger", command.name)
    who.grants.require("write", "tasks")
    if isinstance(command, PutTrigger) and command.spec.notify:
        who.grants.require("write", "chat", command.spec.notify)


def list_triggers(db: sqlite3.Connection, who: Identity, query: ListTriggers) -> Triggers:
    found = queries.list_triggers(db, query).items
    return Triggers([each for each in found if who.grants.allows("read", "trigger", each.name)])


def validate(command: PutTrigger) -> None:
    check_source(command.source)


async def prepare_put(member: OwnRequests, who: Identity, command: PutTrigger, deadline: float) -> None:
    if command.source.prefix:
        await member.read_own(partial(check_events, who, command), deadline)


def check_events(who: Identity, command: PutTrigger, db: sqlite3.Connection) -> None:
    """Raise Denied if the trigger's owner may read none of the events under its prefix."""
    owner = _owner_of(db, who, command)
    if not (command.source.prefix and owner and principals.role_of(db, owner.origin)):
        return  # The state machine rejects the caller, or the trigger stays suspended.
    grants = policies.grants_of(db, owner.origin.principal)
    try:
        check_watch(grants, event_types(command.source.event), command.source.prefix, None)
    except MissingGrant as denial:
        raise Denied(
            f"the trigger would never fire, because it runs as {shown(owner.name)} ({denial.cause}); "
            "use a prefix that its owner can read"
        ) from None


def _owner_of(db: sqlite3.Connection, who: Identity, command: PutTrigger) -> WorkOwner | None:
    """Return who owns a trigger once the command has stored it; None if the caller may not store it."""
    origin = origin_of(who)
    if records.load(db, command.name) is None:
        owner = first_owner(db, msgspec.structs.replace(command, owner=who.name, origin=origin))
        return None if isinstance(owner, Rejected) else owner
    record = editable(db, command.name, origin)
    return None if isinstance(record, Rejected) else WorkOwner(record.owner, record.origin)
