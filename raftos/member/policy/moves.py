"""Adds a caller's limits to the file commands that reach into a file's past, or carry it elsewhere.

The state machine applies them, because a move can be committed between a member's check and the command.
"""

from __future__ import annotations

import sqlite3
from typing import Any

import msgspec
from msgspec import UNSET, UnsetType

from raftos.rpc.base import Identity
from raftos.state.domains import files
from raftos.state.domains.access import ListPolicies, memberships
from raftos.state.domains.access.policies import is_personal_path, list_policies, owns_path
from raftos.state.domains.files.spec import LeaveCopy, parts_of

_FOLDERS_OF_USERS = ("home", ".jobs")
"""Each folder in these has another owner."""


def restrict(db: sqlite3.Connection, who: Identity, command: Any) -> Any:
    """Return a copy, restore, move or rename with `readable` and `leave_copy` set for this caller."""
    if isinstance(command, files.Copy | files.Restore | files.RestoreMany):
        reads_past = not isinstance(command, files.Copy) or command.version is not None
        readable = tuple(who.grants.prefixes("read", "files"))
        is_limited = who.grants.restricted and reads_past
        command = msgspec.structs.replace(command, readable=readable if is_limited else UNSET)
    if not isinstance(command, files.Copy | files.RestoreMany):
        command = msgspec.structs.replace(command, leave_copy=_leave_copy(db, who, command.path, command.to))
    return command


def _leave_copy(db: sqlite3.Connection, who: Identity, path: str, to: str | None) -> LeaveCopy | UnsetType:
    """Decide when a move leaves its source restorable. Not for an operator, who could purge it anyway."""
    if to is None or who.role != "user" or is_personal_path(db, who.principal, path):
        return UNSET
    if is_personal_path(db, who.principal, to) or _write_grant(who, path) != _write_grant(who, to):
        return "always"
    folder = _top_folder(path)
    if folder == _top_folder(to):
        return "if_retention_shrinks"
    is_exposed = who.grants.restricted or owns_path(db, who.principal, to) or _has_grant(db, folder)
    return "always" if is_exposed else "if_retention_shrinks"


def _write_grant(who: Identity, path: str) -> list[str]:
    return [each for each in who.grants.prefixes("write", "files") if f"{path}/".startswith(each)]


def _top_folder(path: str) -> str:
    """Return the top-level folder or the home that a path is in, with a trailing slash."""
    parts = parts_of(path)
    depth = 2 if parts and parts[0] in _FOLDERS_OF_USERS else 1
    return "".join(f"/{part}" for part in parts[:depth]) + "/"


def _has_grant(db: sqlite3.Connection, folder: str) -> bool:
    """Whether a team or a policy has a folder, or a part of it. Any name may stand for `{user}`."""
    if memberships.exists(db, folder.strip("/")):
        return True
    resource = f"files:{folder}"
    policies = list_policies(db, ListPolicies()).items
    grants = (f"{grant.removesuffix('/')}/" for each in policies for grant in each.read + each.write)
    prefixes = (grant.partition("{")[0] for grant in grants if grant != "files:/")
    return any(prefix.startswith(resource) or resource.startswith(prefix) for prefix in prefixes)
