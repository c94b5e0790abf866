"""Principals: the stable owners of tasks and other work.

A principal is a user, a team, a token without a user, or the holder of the cluster secret. It gets a number
when it first owns something.
Numbers are never reused, so a new user does not inherit the work of a removed user with
the same name. The tables exist from `PRINCIPALS_SINCE` on.

A command that stores work checks `role_of(origin)` first, and then stores `bind(origin)`.

From `TOKEN_NAMES_SINCE` on, a token that expires with unfinished tasks keeps its row under the name
`expired:NUMBER`. The row lets its queued tasks launch, and running ones store their results
(`former_tokens.py`). It grants nothing else.
"""

from __future__ import annotations

import sqlite3

import msgspec

from raftos.errors import NotFound
from raftos.levels import DISABLED_USERS_SINCE, PRINCIPALS_SINCE, TEAM_OWNERS_SINCE, TOKEN_NAMES_SINCE
from raftos.state.command import Rejected
from raftos.state.domain import Context
from raftos.state.domains.access import memberships
from raftos.state.domains.access.types import CLUSTER_LOGIN, CLUSTER_PRINCIPAL, USER_ROLES, Origin, UserRole
from raftos.state.limits import shown
from raftos.state.tally import enabled_level

ISSUED = "access.principals"
"""The tally of numbers issued. The cluster principal has the number 0."""

_NUMBER = "SELECT number FROM principals WHERE name = ?"
_EXHAUSTED = """
SELECT 1 FROM budgets JOIN ledger_accounts ON name = account
WHERE budgets.principal = ? AND balance - held - accrued <= floor
"""
_USER_ROLE = "SELECT role FROM users WHERE name = ?"
_TOKEN_ROLE = "SELECT role FROM tokens WHERE id = ? AND user IS NULL"  # noqa: S105 - a query
_UNFINISHED = """
SELECT 1 FROM submissions WHERE principal = principals.number AND principal > 0 AND ended_ms IS NULL
"""
_KEEP_EXPIRED = f"""
UPDATE principals SET name = 'expired:' || number WHERE name = ? AND EXISTS ({_UNFINISHED})
"""  # noqa: S608 - built from constants
_DELETE_EXPIRED = f"""
DELETE FROM principals WHERE name > 'expired:' AND name < 'expired;' AND NOT EXISTS ({_UNFINISHED})
"""  # noqa: S608 - built from constants


def number_of(db: sqlite3.Connection, principal: str) -> int | None:
    """Return the number of a current principal; None if it has never owned anything."""
    if principal == CLUSTER_PRINCIPAL:
        return 0
    row = db.execute(_NUMBER, (principal,)).fetchone()
    return row[0] if row else None


def qualified(db: sqlite3.Connection, name: str) -> str:
    """Return the principal for a name that a person typed: a bare name is a team or else a user."""
    if memberships.exists(db, name):
        return f"team:{name}"
    if name.startswith("team:") and enabled_level(db) >= TEAM_OWNERS_SINCE:
        return name
    return name if name == CLUSTER_PRINCIPAL or name.startswith(("user:", "token:")) else f"user:{name}"


def named(db: sqlite3.Connection, name: str) -> Origin:
    """Return the origin of the existing principal for a name that a person typed. Raises NotFound."""
    origin = Origin(qualified(db, name))
    if role_of(db, origin) is None:
        raise NotFound(
            f"there is no principal {shown(origin.principal)}; give the name of a user or team, or token:ID"
        )
    return origin


def new_owner(db: sqlite3.Connection, given: str) -> tuple[str, Origin] | Rejected:
    """Return the display name and origin of the principal to which an admin gives work."""
    origin = Origin(qualified(db, given))
    if launch_rejection(db, origin):
        return Rejected("not_found", f"{shown(given)} is not a user, team or token that may run tasks")
    kind, _, name = origin.principal.partition(":")
    if kind == "token":
        [(name,)] = db.execute("SELECT name FROM tokens WHERE id = ?", (name,))
    return name or CLUSTER_LOGIN, origin


def bind(db: sqlite3.Connection, origin: Origin, context: Context) -> Origin:
    """Return the origin with its principal's number, for storing. Issue a number if it has none yet."""
    if origin.number is not None:
        return origin
    number = number_of(db, origin.principal)
    if number is None:
        number = context.counts[ISSUED] = context.counts[ISSUED] + 1
        db.execute("INSERT INTO principals (name, number) VALUES (?, ?)", (origin.principal, number))
        db.execute("UPDATE budgets SET principal_number = ? WHERE principal = ?", (number, origin.principal))
    return msgspec.structs.replace(origin, number=number)


def belongs_to(db: sqlite3.Connection, origin: Origin, principal: str) -> bool:
    """Whether stored work belongs to the current principal of this name."""
    return origin.principal == principal and origin.number == number_of(db, principal)


def caller_of(origin: Origin | msgspec.UnsetType) -> Origin:
    """Return a command's origin, or the cluster principal if it has none."""
    return Origin(CLUSTER_PRINCIPAL) if origin is msgspec.UNSET else origin


def is_owner(db: sqlite3.Connection, caller: Origin, stored: Origin) -> bool:
    """Whether the caller owns stored work. A JWT or task credential owns only what it created.

    A personal token does not own work that runs with a higher role than its own.
    """
    if caller.role_limit and not caller.delegate and not _is_within(role_of(db, stored), caller.role_limit):
        return False
    return controls(db, caller.principal, stored) and caller.delegate in {"", stored.delegate}


def controls(db: sqlite3.Connection, principal: str, stored: Origin) -> bool:
    """Whether stored work belongs to a principal, or to a team for which it works."""
    team = memberships.team_named_by(stored.principal)
    is_member = team is not None and memberships.works_for(db, principal, team)
    return belongs_to(db, stored, stored.principal if is_member else principal)


def visible_to(db: sqlite3.Connection, principal: str) -> list[str]:
    """Return the principals whose work a restricted principal may see: itself and its teams."""
    return sorted({principal, *(f"team:{each.team}" for each in memberships.of(db, principal))})


def _is_within(role: UserRole | None, limit: UserRole) -> bool:
    """Whether a role is at most `limit`. That of a revoked principal, None, always is."""
    return role is None or lower_role(role, limit) == role


def has_non_admin(db: sqlite3.Connection) -> bool:
    """Whether a principal with the role `user` or `operator` has ever owned anything."""
    names = [name for (name,) in db.execute("SELECT name FROM principals")]
    return any(role_of(db, Origin(name)) in {"user", "operator"} for name in names)


def role_of(db: sqlite3.Connection, origin: Origin) -> UserRole | None:
    """Return the principal's current role, capped by the origin's limit; None if revoked or expired."""
    if origin.number is not None and not belongs_to(db, origin, origin.principal):
        return None
    kind, _, name = origin.principal.partition(":")
    if kind == CLUSTER_PRINCIPAL:
        return origin.role_limit or "admin"
    if kind == "team":
        return lower_role("user", origin.role_limit or "user") if memberships.exists(db, name) else None
    row = db.execute(_USER_ROLE if kind == "user" else _TOKEN_ROLE, (name,)).fetchone()
    if row is None or row[0] not in USER_ROLES:
        return None
    return lower_role(row[0], origin.role_limit or "admin")


def is_disabled(db: sqlite3.Connection, principal: str) -> bool:
    kind, _, name = principal.partition(":")
    if kind != "user" or enabled_level(db) < DISABLED_USERS_SINCE:
        return False
    return db.execute("SELECT 1 FROM disabled_users WHERE name = ?", (name,)).fetchone() is not None


def lower_role(one: UserRole, other: UserRole) -> UserRole:
    return min(one, other, key=USER_ROLES.index)


def launch_rejection(db: sqlite3.Connection, origin: Origin, image: str | None = None) -> str | None:
    """Return why the principal cannot launch tasks now, or None if it can.

    The text is stored, so it never changes.
    """
    if reason := role_rejection(db, origin):
        return reason
    return budget_rejection(db, origin) or image_rejection(db, origin, image)


def budget_rejection(db: sqlite3.Connection, origin: Origin) -> str | None:
    """Return the reason if the principal's budget is exhausted; otherwise None."""
    if origin.principal != CLUSTER_PRINCIPAL and db.execute(_EXHAUSTED, (origin.principal,)).fetchone():
        return "its owner's budget is exhausted"
    return None


def role_rejection(db: sqlite3.Connection, origin: Origin) -> str | None:
    """Return why the principal's role or status forbids launching tasks, or None.

    This is the part of `launch_rejection` that changes only with users and tokens.
    """
    role = role_of(db, origin)
    if role is None:
        return "its owner was revoked or has expired"
    if is_disabled(db, origin.principal):
        return "its owner is disabled"
    return "its owner now has the role viewer" if role == "viewer" else None


def image_rejection(db: sqlite3.Connection, origin: Origin, image: str | None) -> str | None:
    """Return why the principal may not run a container image; None if it may, or without an image."""
    if image is not None and needs_isolation(db, origin):
        return "containers run as root, so their owner must be an admin, without a JWT or task credential"
    return None


def needs_isolation(db: sqlite3.Connection, origin: Origin) -> bool:
    """Whether the tasks of this origin may run only on isolated nodes."""
    return bool(origin.delegate) or role_of(db, origin) != "admin"


def retire(db: sqlite3.Connection, principal: str, context: Context, *, cancel_tasks: bool) -> None:
    """Release the name of a removed user or token."""
    if context.level >= PRINCIPALS_SINCE and (number := number_of(db, principal)):
        db.execute("DELETE FROM principals WHERE name = ?", (principal,))
        if cancel_tasks:
            db.execute("INSERT INTO revoked_principals (number) VALUES (?)", (number,))


def expire(db: sqlite3.Connection, principal: str, context: Context) -> None:
    """Retire an expired token, and keep its number while it has unfinished tasks."""
    if context.level >= TOKEN_NAMES_SINCE:
        db.execute(_KEEP_EXPIRED, (principal,))
    retire(db, principal, context, cancel_tasks=False)


def delete_expired(db: sqlite3.Connection, context: Context) -> None:
    """Delete the rows of expired tokens whose tasks have all ended."""
    if context.level >= TOKEN_NAMES_SINCE:
        db.execute(_DELETE_EXPIRED)


def has_expired(db: sqlite3.Connection, origin: Origin) -> bool:
    """Whether the owner of an unfinished task is a token that expired, rather than was revoked."""
    return db.execute(_NUMBER, (f"expired:{origin.number}",)).fetchone() is not None


def is_namesake(db: sqlite3.Connection, principal: str, name: str) -> bool:
    """Whether the principal is a token that has the name of a user."""
    return principal.startswith("token:") and db.execute(_USER_ROLE, (name,)).fetchone() is not None


def is_name_in_use(db: sqlite3.Connection, name: str) -> bool:
    """Whether a user or a token has this name."""
    found = "SELECT 1 FROM users WHERE name = ?1 UNION ALL SELECT 1 FROM tokens WHERE name = ?1 LIMIT 1"
    return db.execute(found, (name,)).fetchone() is not None
