"""Applies the commands that create, rotate and end tokens, and reads tokens and their users."""

from __future__ import annotations

import base64
import sqlite3
from collections.abc import Iterable

import msgspec

from raftos.levels import (
    NOTICES_SINCE,
    POLICIES_SINCE,
    PRINCIPALS_SINCE,
    PRIVATE_SINCE,
    SIGN_INS_SINCE,
    TEAMS_SINCE,
    TOKEN_DATES_SINCE,
    TOKEN_NAMES_SINCE,
)
from raftos.state.command import MAX_ROWS, Command, Ok, Rejected, Result
from raftos.state.compat.messages import reworded
from raftos.state.domain import Context
from raftos.state.domains.access import (
    activity,
    creators,
    former_tokens,
    memberships,
    policies,
    policy_types,
    principals,
    rotation,
    rotation_types,
    sign_ins,
    user_types,
    users,
)
from raftos.state.domains.access.types import (
    CHANGES,
    CLUSTER_LOGIN,
    INVITATION,
    MAX_DERIVED,
    MAX_EXPIRING,
    MAX_LOGINS,
    POLICY_ROLES,
    TOKENS,
    CreateToken,
    Credential,
    DeriveToken,
    Expire,
    Expired,
    ListTokens,
    ListUsers,
    OriginField,
    RevokeAgent,
    Revoked,
    RevokeToken,
    Token,
    Tokens,
    Use,
    UserRole,
    Users,
)
from raftos.state.limits import shown
from raftos.state.tally import enabled_level

KEPT_MS = 24 * 3600 * 1000
"""How long the record of a revoked invitation to join the cluster is retained after the invitation expires,
to allow for clock skew.
"""

# SQL statements and functions that apply the user and token commands

_USER = "SELECT role, password FROM users WHERE name = ?"
_KNOWN = "SELECT expires_ms, uses, used_by FROM tokens WHERE id = ?"
_INSERT = """
INSERT INTO tokens (id, hash, name, role, user, created, expires_ms, uses, used_by, source)
VALUES (?, ?, ?, ?, ?, ?, ?, ?, '', ?)
"""
_LABEL = "UPDATE tokens SET label = ? WHERE id = ?"
_PERSONAL = "SELECT label, role FROM tokens WHERE id = ? AND label IS NOT NULL"
_COUNT_PERSONAL = "SELECT count(*) FROM tokens WHERE user = ? AND label IS NOT NULL AND source IS NULL"
_DELETE = "DELETE FROM tokens WHERE id = ?1 OR source = ?1"
_OLDEST_LOGINS = """
SELECT id FROM tokens WHERE user = ? AND source IS NULL {} ORDER BY created DESC, id LIMIT -1 OFFSET ?
"""
_OLDEST_DERIVED = "SELECT id FROM tokens WHERE source = ? AND {} ORDER BY created DESC, id LIMIT -1 OFFSET ?"
_OF_AGENT = "SELECT id FROM tokens WHERE name = ? AND role = 'agent' ORDER BY id LIMIT ?"
AGENT_CREDENTIAL = "role = 'agent' AND uses = 1 AND used_by = name"
"""An SQL condition that distinguishes the credential of an enrolled agent from a join token."""
_SOURCE = "SELECT name, role, user, expires_ms, source FROM tokens WHERE id = ?"
_USED = "UPDATE tokens SET used_by = ? WHERE id = ?"
_IS_EXPIRED = "SELECT 1 FROM tokens WHERE id = ? AND expires_ms <= ?"


def _dated(token: Token, ahead_ms: int) -> Token:
    """Return the token with its expiry in wall-clock time."""
    return msgspec.structs.replace(token, expires_ms=token.expires_ms and token.expires_ms + ahead_ms)


def _result(token: Token, context: Context) -> Result:
    """Return a token as a command's result, with a wall-clock expiry from `TOKEN_DATES_SINCE` on."""
    return Ok(_dated(token, context.wall_of(0)) if context.level >= TOKEN_DATES_SINCE else token)


def _listed(db: sqlite3.Connection, statement: str, parameters: tuple[str | int, ...]) -> list[Token]:
    """Read tokens for a list, with their creators and wall-clock dates.

    `statement` has a `{}` for the condition that leaves out the rows of rotated secrets.
    """
    tokens = _read_tokens(db, statement.format(rotation.without_secrets(db)), parameters)
    tokens = [_with_user_and_parent(db, token) for token in tokens]
    return _all_dated(db, activity.with_activity(db, tokens))


def _with_user_and_parent(db: sqlite3.Connection, token: Token) -> Token:
    [(user, parent)] = db.execute("SELECT user, source FROM tokens WHERE id = ?", (token.id,))
    return msgspec.structs.replace(token, user=user, parent=parent)


def _all_dated(db: sqlite3.Connection, tokens: list[Token]) -> list[Token]:
    """Return the tokens with their expiries in wall-clock time."""
    [(ahead_ms,)] = db.execute("SELECT ahead_ms FROM clock ORDER BY from_ms DESC LIMIT 1")
    return [_dated(token, ahead_ms) for token in tokens]


def _invalidate_credentials(context: Context) -> None:
    """Make all members revalidate their cached credentials."""
    context.counts[CHANGES] += 1


def _personal(db: sqlite3.Connection, token_id: str) -> tuple[str, UserRole] | None:
    """Return the label and the highest role of a personal token; None for another token."""
    return db.execute(_PERSONAL, (token_id,)).fetchone() if enabled_level(db) >= TEAMS_SINCE else None


def _reject_program_token(
    db: sqlite3.Connection, command: CreateToken, name: str, context: Context
) -> Rejected | None:
    """Reject a token whose name is taken, or whose access would be a guess."""
    if context.level < TOKEN_NAMES_SINCE and name != command.role and db.execute(_USER, (name,)).fetchone():
        return Rejected("conflict", f"a user is named {shown(name)}; choose another name for the token")
    if context.level < PRIVATE_SINCE:
        return None
    if memberships.exists(db, name):
        return Rejected("conflict", f"a team is named {name}; choose another name for the token")
    if command.role not in {"viewer", "user"} or command.policies is not msgspec.UNSET:
        return None
    if policies.default_name(db) == policy_types.UNRESTRICTED:
        return None
    return Rejected(
        "conflict",
        f"a token with the role {command.role} must name its access: add --team NAME, --personal, or "
        "--policy with one from `raftos policy ls`; `--policy unrestricted` reaches every user's data",
    )


def apply_create_token(
    db: sqlite3.Connection, command: CreateToken, context: Context, *, is_login: bool = True
) -> Result:
    if db.execute(_KNOWN, (command.id,)).fetchone():
        return Rejected(
            "conflict",
            reworded(
                "token_exists",
                "a token with the id {id} already exists; use another id",
                id=shown(command.id),
            ),
        )
    name = command.name
    role = command.role
    if command.user is not None:
        owner = db.execute(_USER, (command.user,)).fetchone()
        if owner is None:
            return Rejected("not_found", f"there is no user {shown(command.user)}")
        role, _ = owner
    elif context.level >= POLICIES_SINCE and role not in {"member", "agent"}:
        if name == role and role in POLICY_ROLES:
            name = f"{role}-{command.id}"
        if rejected := _reject_program_token(db, command, name, context):
            return rejected
    if command.policies and (unknown := policies.reject_unknown(db, command.policies)):
        return unknown
    if context.counts[TOKENS] >= context.most[TOKENS]:
        return Rejected(
            "limit_reached",
            reworded(
                "token_limit",
                "the limit of {count} tokens is reached; revoke unused tokens",
                count=context.counts[TOKENS],
            ),
        )
    if command.user is not None and is_login:
        oldest = _OLDEST_LOGINS.format("AND label IS NULL" if context.level >= TEAMS_SINCE else "")
        _evict_oldest(db, oldest, (command.user, MAX_LOGINS - 1), context)
    expires_ms = None if command.ttl_ms is None else context.time_ms + command.ttl_ms
    row = (command.id, command.hash, name, command.role, command.user, context.revision)
    db.execute(_INSERT, (*row, expires_ms, command.uses, None))
    if context.level >= NOTICES_SINCE:
        db.execute("UPDATE tokens SET ttl_ms = ? WHERE id = ?", (command.ttl_ms, command.id))
    sign_ins.begin(db, command)
    creators.record(db, command)
    activity.record_creation(db, command.id, context)
    context.counts[TOKENS] += 1
    if command.policies is not msgspec.UNSET:
        policies.set_attached(db, f"token:{command.id}", command.policies, context)
    return _result(Token(command.id, name, role, expires_ms, command.uses), context)


def _user_of(origin: OriginField) -> str | None:
    """Return the name of the user that submitted a command; None if the caller is no user."""
    kind, _, name = origin.principal.partition(":") if origin else ("", "", "")
    return name if kind == "user" else None


def apply_create_personal(
    db: sqlite3.Connection, command: user_types.CreatePersonalToken, context: Context
) -> Result:
    name = _user_of(command.origin)
    if name is None or (owner := db.execute(_USER, (name,)).fetchone()) is None:
        return Rejected("denied", "only a user can have personal tokens; log in with --user")
    if principals.lower_role(command.role, owner[0]) != command.role:
        return Rejected("denied", f"a personal token cannot have a higher role than yours, {owner[0]}")
    if db.execute(_COUNT_PERSONAL, (name,)).fetchone()[0] >= user_types.MAX_PERSONAL_TOKENS:
        return Rejected(
            "limit_reached", f"you have {user_types.MAX_PERSONAL_TOKENS} personal tokens; revoke one"
        )
    token = CreateToken(
        id=command.id, hash=command.hash, name=name, role=command.role, user=name, ttl_ms=command.ttl_ms
    )
    result = apply_create_token(db, token, context, is_login=False)
    if isinstance(result, Rejected):
        return result
    db.execute(_LABEL, (command.name, command.id))
    return _result(_read_tokens(db, _LISTED_ONE, (command.id,))[0], context)


def apply_revoke_personal(
    db: sqlite3.Connection, command: user_types.RevokePersonalToken, context: Context
) -> Result:
    own = (command.id, _user_of(command.origin))
    if db.execute("SELECT 1 FROM tokens WHERE id = ? AND user = ?", own).fetchone() is None:
        return Rejected(
            "not_found", f"you have no token {shown(command.id)}; see `raftos token ls --personal`"
        )
    return apply_revoke_token(db, RevokeToken(command.id), context)


def apply_rotate(db: sqlite3.Connection, command: rotation_types.RotateToken, context: Context) -> Result:
    token_id = rotation.token_of(db, command.id)
    if rejected := rotation.rotate(db, token_id, command, context):
        return rejected
    memberships.note_rotation(db, token_id, context)
    return _result(_read_tokens(db, _LISTED_ONE, (token_id,))[0], context)


def _evict_oldest(db: sqlite3.Connection, oldest: str, parameters: tuple[str, int], context: Context) -> None:
    """Delete the tokens that the SQL query `oldest` selects, to make room for a new one."""
    for (token_id,) in db.execute(oldest, parameters).fetchall():
        delete(db, token_id, context)


def delete(db: sqlite3.Connection, token_id: str, context: Context) -> None:
    """Delete a token and all tokens derived from it."""
    former_tokens.remember_name(db, token_id, context)
    principals.retire(db, f"token:{token_id}", context, cancel_tasks=True)
    context.counts[TOKENS] -= db.execute(_DELETE, (token_id,)).rowcount
    policies.forget(db, f"token:{token_id}", context)
    _invalidate_credentials(context)


def apply_derive_token(db: sqlite3.Connection, command: DeriveToken, context: Context) -> Result:
    if db.execute(_KNOWN, (command.id,)).fetchone():
        return Rejected(
            "conflict",
            reworded(
                "token_exists",
                "a token with the id {id} already exists; use another id",
                id=shown(command.id),
            ),
        )
    found = db.execute(_SOURCE, (rotation.row_of(db, command.source),)).fetchone()
    if command.source == CLUSTER_LOGIN and context.level >= PRINCIPALS_SINCE:
        found = (CLUSTER_LOGIN, "admin", None, None, None)
    name, role, user, until_ms, source = found or (None, None, None, None, None)
    if found is None or (until_ms is not None and until_ms <= context.time_ms):
        return Rejected(
            "denied", reworded("login_ended", "the parent login has expired or was revoked; log in again")
        )
    source = source or command.source
    if context.counts[TOKENS] >= context.most[TOKENS]:
        return Rejected(
            "limit_reached",
            reworded(
                "token_limit",
                "the limit of {count} tokens is reached; revoke unused tokens",
                count=context.counts[TOKENS],
            ),
        )
    # The eviction may delete either of these logins.
    sign_in = sign_ins.of(db, command.source) or command.id
    replaced = sign_ins.of(db, command.replaces) if command.replaces else None
    limit = MAX_LOGINS if source == CLUSTER_LOGIN else MAX_DERIVED
    _evict_oldest(db, _OLDEST_DERIVED.format(rotation.without_secrets(db)), (source, limit - 1), context)
    expires_ms = context.time_ms + command.ttl_ms
    expires_ms = expires_ms if until_ms is None else min(expires_ms, until_ms)
    row = (command.id, command.hash, name, role, user, context.revision, expires_ms, None, source)
    db.execute(_INSERT, row)
    if context.level >= SIGN_INS_SINCE:
        sign_ins.add(db, command.id, sign_in)
    if replaced:
        sign_ins.merge(db, replaced, sign_in)
    activity.record_creation(db, command.id, context)
    if personal := _personal(db, source):
        db.execute(_LABEL, (personal[0], command.id))
    context.counts[TOKENS] += 1
    return _result(_read_tokens(db, _LISTED_ONE, (command.id,))[0], context)


def apply_revoke_token(db: sqlite3.Connection, command: RevokeToken, context: Context) -> Result:
    secret = rotation.secret_in(db, command.id)
    found = _read_tokens(db, _LISTED_ONE, (secret.token if secret and secret.is_current else command.id,))
    if secret and not secret.is_current:
        rotation.revoke_replaced(db, command.id, secret.token, context)
        return _result(found[0], context)
    if not found and (expired := former_tokens.revoke_expired(db, command.id, context)):
        return _result(expired, context)
    if not found and (invitation := INVITATION.fullmatch(command.id)):
        until_s = int.from_bytes(base64.b32decode(invitation[1].upper()), "big")
        row = (
            command.id,
            "",
            "invitation",
            "member",
            None,
            context.revision,
            until_s * 1000 + KEPT_MS,
            0,
            None,
        )
        db.execute(_INSERT, row)
        context.counts[TOKENS] += 1
        _invalidate_credentials(context)
        return _result(_read_tokens(db, _LISTED_ONE, (command.id,))[0], context)
    if not found:
        return Rejected("not_found", f"there is no token {shown(command.id)}; `raftos token ls` lists them")
    sign_in = sign_ins.of(db, found[0].id)
    for token_id in sign_ins.logins(db, sign_in) if sign_in else [found[0].id]:
        delete(db, token_id, context)
    return _result(found[0], context)


def apply_revoke_agent(db: sqlite3.Connection, command: RevokeAgent, context: Context) -> Result:
    found = db.execute(_OF_AGENT, (command.agent, MAX_ROWS)).fetchall()
    for (token_id,) in found:
        delete(db, token_id, context)
    return Ok(Revoked(len(found)))


def apply_use(db: sqlite3.Connection, command: Use, context: Context) -> Result:
    """Spend one use of a token. Repeated uses under one name count once."""
    command = Use(rotation.token_of(db, command.id), command.by)
    known = db.execute(_KNOWN, (command.id,)).fetchone()
    expires_ms, uses, used_by = known or (None, None, "")
    if known is None or (expires_ms is not None and expires_ms <= context.time_ms):
        return Rejected("denied", "this token has expired or was revoked; ask for another one")
    names = used_by.split()
    if uses is not None and command.by not in names:
        if len(names) >= uses:
            return Rejected(
                "denied", reworded("token_used_up", "this token has no uses left; ask an admin for a new one")
            )
        db.execute(_USED, (" ".join((*names, command.by)), command.id))
    return _result(_read_tokens(db, _LISTED_ONE, (command.id,))[0], context)


def apply_expire(db: sqlite3.Connection, command: Expire, context: Context) -> Result:
    expired = 0
    for token_id in command.ids:
        if db.execute(_IS_EXPIRED, (token_id, context.time_ms)).fetchone():
            former_tokens.remember_name(db, token_id, context)
            former_tokens.keep_rights(db, token_id, context)
            rotation.delete_secrets(db, token_id, context)
            db.execute("DELETE FROM tokens WHERE id = ?", (token_id,))
            expired += 1
            policies.forget(db, f"token:{token_id}", context)
            principals.expire(db, f"token:{token_id}", context)
    principals.delete_expired(db, context)
    former_tokens.delete_finished(db, context)
    context.counts[TOKENS] -= expired
    if expired:
        _invalidate_credentials(context)
    return Ok(Expired(expired))


# SQL statements and functions that read users and tokens

_LISTED = """
SELECT tokens.id, tokens.name, ifnull(users.role, tokens.role), expires_ms, uses, used_by
FROM tokens LEFT JOIN users ON users.name = tokens.user
"""
_LISTED_ONE = _LISTED + " WHERE tokens.id = ?"
_NEWEST = _LISTED + " WHERE {} ORDER BY created DESC, tokens.id LIMIT ?"
_CREDENTIAL = """
SELECT hash, tokens.name, ifnull(users.role, tokens.role), expires_ms,
    iif(source = 'admin', 'cluster', ifnull('user:' || tokens.user, 'token:' || ifnull(source, tokens.id)))
FROM tokens LEFT JOIN users ON users.name = tokens.user WHERE tokens.id = ?
"""
_PASSWORD = "SELECT password FROM users WHERE name = ?"  # noqa: S105 - an SQL statement, not a password
_USERS = "SELECT name FROM users ORDER BY name"
_DUE = "SELECT id FROM tokens WHERE expires_ms <= ? ORDER BY expires_ms, source, id LIMIT ?"


def _read_tokens(db: sqlite3.Connection, statement: str, parameters: tuple[str | int, ...]) -> list[Token]:
    """Run a query that begins with `_LISTED`, and return its rows as tokens."""
    tokens = []
    for token_id, name, role, expires_ms, uses, used_by in db.execute(statement, parameters).fetchall():
        token = Token(token_id, name, role, expires_ms, None if uses is None else uses - len(used_by.split()))
        if personal := _personal(db, token_id):
            label, limit = personal
            token = msgspec.structs.replace(
                token, name=f"{name}:{label}", role=principals.lower_role(role, limit)
            )
        tokens.append(token)
    return tokens


def find(db: sqlite3.Connection, token_id: str) -> Credential | None:
    """Return the credential that authenticates a token; None if there is none, or its user is disabled."""
    found = credential_in(db, rotation.row_of(db, token_id))
    return None if found and principals.is_disabled(db, found.principal) else found


def credential_in(db: sqlite3.Connection, token_id: str) -> Credential | None:
    """Return the credential in one row. That of a rotated token itself matches no secret."""
    row = db.execute(_CREDENTIAL, (token_id,)).fetchone()
    if row is None or (personal := _personal(db, token_id)) is None:
        return Credential(*row) if row else None
    digest, name, user_role, expires_ms, principal = row
    role = principals.lower_role(user_role, personal[1])
    return Credential(
        hash=digest,
        name=name,
        role=role,
        expires_ms=expires_ms,
        principal=principal,
        is_personal=True,
        is_limited=role != user_role,
    )


def tokens_of(db: sqlite3.Connection, user: str) -> list[Token]:
    """Return a user's logins and personal tokens, the newest first."""
    return _listed(db, _LISTED + " WHERE tokens.user = ? AND {} ORDER BY created DESC, tokens.id", (user,))


def tokens_by_id(db: sqlite3.Connection, ids: Iterable[str]) -> list[Token]:
    """Return the tokens with these ids, including expired ones that still have tasks."""
    found = []
    for token_id in ids:
        expired = former_tokens.find_expired(db, token_id)
        found += [expired[1]] if expired else _read_tokens(db, _LISTED_ONE, (token_id,))
    return _all_dated(db, found)


def credentials_of(db: sqlite3.Connection, agent_id: str) -> list[str]:
    """Return the ids of the tokens that an agent got by enrolling."""
    query = f"SELECT id FROM tokens WHERE {AGENT_CREDENTIAL} AND name = ?"  # noqa: S608
    return [token_id for (token_id,) in db.execute(query, (agent_id,))]


def list_tokens(db: sqlite3.Connection, query: ListTokens) -> Tokens:
    limit = query.limit or MAX_ROWS
    found = rotation.with_old_secrets(db, _listed(db, _NEWEST, (limit + 1,)))
    return Tokens(found[:limit], len(found) > limit)


def password_of(db: sqlite3.Connection, name: str) -> str | None:
    """Return a user's password hash; None if the user does not exist, is disabled or has no password."""
    if principals.is_disabled(db, f"user:{name}"):
        return None
    return stored_password_of(db, name)


def stored_password_of(db: sqlite3.Connection, name: str) -> str | None:
    """Return the password hash of a user who may be disabled. It must not admit a login."""
    row = db.execute(_PASSWORD, (name,)).fetchone()
    return row[0] if row else None


def list_users(db: sqlite3.Connection, _query: ListUsers) -> Users:
    return Users([users.read(db, name) for (name,) in db.execute(_USERS)])


def due(db: sqlite3.Connection, now_ms: int) -> list[Command]:
    """Return the command that deletes expired tokens, which authentication already rejects."""
    # A token comes before its secrets, which know its creators.
    expired = tuple(token_id for (token_id,) in db.execute(_DUE, (now_ms, MAX_EXPIRING)))
    return [Expire(expired)] if expired else []
