"""Policy checks for triggers."""

from __future__ import annotations

import sqlite3

from raftos.member.handlers.trigger_sources import check_source
from raftos.rpc.base import Identity
from raftos.state.domains.triggers import ListTriggers, PutTrigger, TriggerCommand, Triggers, queries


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
