"""Applies the commands that create, change and remove users."""

from __future__ import annotations

import sqlite3

import msgspec

from raftos.levels import (
    DISABLED_USERS_SINCE,
    NAME_REUSE_SINCE,
    POLICIES_SINCE,
    TEAMS_SINCE,
    TOKEN_NAMES_SINCE,
)
from raftos.state.command import Ok, Rejected, Result
from raftos.state.compat.messages import reworded
from raftos.state.domain import Context
from raftos.state.domains.access import former_tokens, memberships, names, policies, principals
from raftos.state.domains.access.team_types import Rank
from raftos.state.domains.access.types import (
    CHANGES,
    POLICY_ROLES,
    TOKENS,
    USERS,
    PutUser,
    RemoveUser,
    Revoked,
    User,
)
from raftos.state.domains.access.user_types import DisableUser, EnableUser, ReleaseName, SetPassword
from raftos.state.limits import shown

_USER = "SELECT role, password FROM users WHERE name = ?"
_TOKENS_NAMED = """
SELECT id FROM tokens WHERE name = ? AND name != role AND user IS NULL AND source IS NULL
AND role NOT IN ('member', 'agent') ORDER BY id
"""
_RENAME = "UPDATE tokens SET name = name || '-' || ?1 WHERE id = ?1 OR source = ?1"
_ENABLE = "DELETE FROM disabled_users WHERE name = ?"
_LOGIN = "SELECT user, ifnull(source, id) FROM tokens WHERE id = ? AND user IS NOT NULL"
_DELETE_OTHER_LOGINS = "DELETE FROM tokens WHERE user = ? AND label IS NULL AND id NOT IN (?, ?)"


def missing(name: str) -> Rejected:
    """Return the rejection for a user that does not exist."""
    return Rejected("not_found", f"there is no user {shown(name)}")


def read(db: sqlite3.Connection, name: str) -> User:
    """Return an existing user."""
    [(role, password)] = db.execute(_USER, (name,))
    return User(name, role, password is not None, principals.is_disabled(db, f"user:{name}"))


def _conflicting_tokens(db: sqlite3.Connection, name: str, context: Context) -> list[str]:
    """Return the ids of the tokens called `name` that would share grants with a user called `name`.

    A policy expands `{user}` to the caller's name, so such a token and user could read each other's data.
    """
    if context.level < POLICIES_SINCE:
        return []
    tokens = [token_id for (token_id,) in db.execute(_TOKENS_NAMED, (name,))]
    if context.level < TOKEN_NAMES_SINCE:
        return tokens
    return [token_id for token_id in tokens if policies.uses_name(db, f"token:{token_id}")]


def _delete_tokens(db: sqlite3.Connection, name: str, context: Context) -> None:
    context.counts[TOKENS] -= db.execute("DELETE FROM tokens WHERE user = ?", (name,)).rowcount


def _withheld(
    db: sqlite3.Connection, name: str, prefixes: tuple[str, ...], *, inherit: bool = False
) -> tuple[str, ...]:
    """Return the prefixes of a reused name that an heir can access or, unless inherited, that hold data."""
    given = policies.transferred(db, name)
    return tuple(
        each for each in prefixes if names.overlaps(each, given) or (not inherit and names.has_data(db, each))
    )


def _reject_new(db: sqlite3.Connection, name: str, context: Context) -> Rejected | None:
    """Return a rejection if no user of this name may be created, or None."""
    if context.counts[USERS] >= context.most[USERS]:
        return Rejected(
            "limit_reached",
            reworded(
                "user_limit",
                "the limit of {count} users is reached; remove unused users",
                count=context.counts[USERS],
            ),
        )
    if memberships.exists(db, name):
        return Rejected("conflict", f"a team is named {name}; choose another name for the user")
    if names.is_holder_name(db, name):
        return Rejected("conflict", f"{shown(name)} denotes a later holder of a removed name; choose another")
    if tokens := _conflicting_tokens(db, name, context):
        return Rejected("conflict", f"the token {tokens[0]} has this name; revoke it, or choose another")
    return None


def _is_as_expected(db: sqlite3.Connection, command: PutUser, role: str | None) -> bool:
    """Whether the command's condition holds for a user who now has `role`, or does not exist."""
    if command.expect is msgspec.UNSET:
        return True
    if command.expect is None:
        return role is None
    attached = policies.attached_to(db, f"user:{command.name}")
    return role == command.expect.role and attached == sorted(command.expect.policies)


def apply_put(db: sqlite3.Connection, command: PutUser, context: Context) -> Result:
    name = command.name
    known = db.execute(_USER, (name,)).fetchone()
    if not _is_as_expected(db, command, known[0] if known else None):
        cause = "was changed meanwhile" if command.expect else "exists"
        return Rejected("conflict", f"the user {name} {cause}, so nothing was saved")
    if known is None and (rejected := _reject_new(db, name, context)):
        return rejected
    if command.teams and (rejected := memberships.reject_joining(db, name, command.teams)):
        return rejected
    if command.policies is not msgspec.UNSET:
        if command.role not in POLICY_ROLES:
            return Rejected("conflict", f"policies do not affect the role {command.role}")
        if rejected := policies.reject_unknown(db, command.policies):
            return rejected
        policies.set_attached(db, f"user:{name}", command.policies, context)
    if known is None:
        context.counts[USERS] += 1
        former_tokens.pass_name_to_user(db, name, context)
        if earlier := names.removed(db, name):
            prefixes = policies.name_prefixes(db, name, policies.all_names(db))
            withheld = _withheld(db, name, prefixes)
            revision = context.revision if context.level >= NAME_REUSE_SINCE else 0
            names.save(db, name, earlier._replace(withheld=withheld, reused_revision=revision))
    for team in command.teams or ():
        if memberships.rank_in(db, f"user:{name}", team) is None:
            rank: Rank = "reader" if command.role == "viewer" else "member"
            memberships.set_rank(db, f"user:{name}", team, rank, context)
    if command.logout:
        _delete_tokens(db, name, context)
    _, old_password = known or (None, None)
    password = command.password or old_password
    db.execute("REPLACE INTO users (name, role, password) VALUES (?, ?, ?)", (name, command.role, password))
    context.counts[CHANGES] += 1
    return Ok(read(db, name))


def apply_disable(db: sqlite3.Connection, command: DisableUser, context: Context) -> Result:
    if db.execute(_USER, (command.name,)).fetchone() is None:
        return missing(command.name)
    if principals.caller_of(command.origin).principal == f"user:{command.name}":
        return Rejected("conflict", "you cannot disable yourself; use another admin's login or token")
    db.execute("REPLACE INTO disabled_users (name) VALUES (?)", (command.name,))
    context.counts[CHANGES] += 1
    return Ok(read(db, command.name))


def apply_enable(db: sqlite3.Connection, command: EnableUser, context: Context) -> Result:
    if db.execute(_USER, (command.name,)).fetchone() is None:
        return missing(command.name)
    db.execute(_ENABLE, (command.name,))
    context.counts[CHANGES] += 1
    return Ok(read(db, command.name))


def apply_remove(db: sqlite3.Connection, command: RemoveUser, context: Context) -> Result:
    known = db.execute(_USER, (command.name,)).fetchone()
    if known is None:
        return missing(command.name)
    principal = f"user:{command.name}"
    db.execute("DELETE FROM users WHERE name = ?", (command.name,))
    if context.level >= DISABLED_USERS_SINCE:
        db.execute(_ENABLE, (command.name,))
    if context.level >= TOKEN_NAMES_SINCE:
        db.executemany(_RENAME, [(each,) for each in _conflicting_tokens(db, command.name, context)])
    if context.level >= TEAMS_SINCE:
        names.remember(db, command.name, policies.effective(db, principal))
    principals.retire(db, principal, context, cancel_tasks=True)
    policies.forget(db, principal, context)
    names.release_rooms(db, command.name)
    context.counts[USERS] -= 1
    _delete_tokens(db, command.name, context)
    context.counts[CHANGES] += 1
    role, password = known
    return Ok(User(command.name, role, password is not None))


def apply_set_password(db: sqlite3.Connection, command: SetPassword, context: Context) -> Result:
    if (login := db.execute(_LOGIN, (command.login,)).fetchone()) is None:
        return Rejected("denied", "this login was revoked; log in again")
    name, parent = login
    db.execute("UPDATE users SET password = ? WHERE name = ?", (command.password, name))
    revoked = db.execute(_DELETE_OTHER_LOGINS, (name, command.login, parent)).rowcount
    context.counts[TOKENS] -= revoked
    context.counts[CHANGES] += 1
    return Ok(Revoked(revoked))


def apply_release_name(db: sqlite3.Connection, command: ReleaseName, context: Context) -> Result:
    if db.execute(_USER, (command.name,)).fetchone() is None:
        return missing(command.name)
    if command.inherit and names.release_rooms(db, command.name):
        context.counts[CHANGES] += 1
    if earlier := names.removed(db, command.name):
        withheld = _withheld(db, command.name, earlier.withheld, inherit=command.inherit)
        holder = earlier.former if command.inherit else earlier.holder
        revision = 0 if command.inherit else earlier.reused_revision
        names.save(
            db, command.name, earlier._replace(holder=holder, withheld=withheld, reused_revision=revision)
        )
        context.counts[CHANGES] += 1
    return Ok(read(db, command.name))
