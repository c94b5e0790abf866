"""The audit subjects of requests with which a caller can change what is a team's or another principal's.

Each function runs after the request, and returns None if the caller has changed only what is its own. An
object that is gone by then may have been anyone's, so that request is recorded too.
"""

from __future__ import annotations

import sqlite3
from contextlib import suppress
from typing import Any

from raftos.errors import RaftosError
from raftos.rpc.base import Identity
from raftos.state.domains import chat
from raftos.state.domains.access import Origin, memberships, principals
from raftos.state.domains.services import records as services
from raftos.state.domains.tasks import Submit
from raftos.state.domains.tasks.queries import submission_of
from raftos.state.domains.triggers import records as triggers


def of_submission(db: sqlite3.Connection, who: Identity, request: Submit) -> str | None:
    team = request.team or memberships.team_of_token(db, who.principal)
    if team is None or who.principal == f"team:{team}":
        return None
    return f"{request.name or 'a task'} of {team}"


def of_task(db: sqlite3.Connection, who: Identity, request: Any) -> str | None:
    with suppress(RaftosError):
        submission = submission_of(db, request.id)
        return _unless_own(db, who, request.id, submission.owner, submission.origin)
    return str(request.id)


def of_service(db: sqlite3.Connection, who: Identity, request: Any) -> str | None:
    record = services.load(db, request.name)
    return _unless_own(db, who, request.name, record.owner, record.origin) if record else request.name


def of_trigger(db: sqlite3.Connection, who: Identity, request: Any) -> str | None:
    record = triggers.load(db, request.name)
    return _unless_own(db, who, request.name, record.owner, record.origin) if record else request.name


def of_message(_db: sqlite3.Connection, who: Identity, request: chat.Edit | chat.Redact) -> str | None:
    is_own = who.role == "user" or request.sender == who.name
    return None if is_own else f"{request.room} {request.sequence} of {request.sender}"


def of_marker(db: sqlite3.Connection, who: Identity, request: chat.Mark) -> str | None:
    # A shared token reads under its Unix account's name, which is no principal's.
    if who.role == "user" or request.reader == who.name or not principals.is_name_in_use(db, request.reader):
        return None
    return f"{request.room} {request.sequence} of {request.reader}"


def _unless_own(
    db: sqlite3.Connection, who: Identity, name: str, owner: str, origin: Origin | None
) -> str | None:
    is_own = principals.belongs_to(db, origin, who.principal) if origin else owner == who.name
    return None if is_own else f"{name} of {owner}"
