"""Stores the secrets of rotated tokens.

JWTs, S3 keys and certificates name the id that came with a secret, and must end with that secret. So each
secret has its own id, and a row in `tokens` that is derived from the token's. After two rotations of `a`:

| id     | source | secret   | hash      | expires              |
|--------|--------|----------|-----------|----------------------|
| `a`    |        |          | `ROTATED` | with the token       |
| `~...` | `a`    | replaced | the first | after its overlap    |
| `b`    | `a`    | replaced | the next  | after its overlap    |
| `c`    | `a`    | current  | the last  | with the token       |

The row `a` remains the principal. The first secret also has the id `a`, so its row has an alias.
"""

from __future__ import annotations

import hashlib
import sqlite3
from collections import defaultdict
from typing import NamedTuple

import msgspec

from raftos.levels import TOKEN_ROTATION_SINCE
from raftos.state.command import Rejected
from raftos.state.domain import Context
from raftos.state.domains.access import creators, principals
from raftos.state.domains.access.rotation_types import MAX_REPLACED, RotatePersonalToken, RotateToken
from raftos.state.domains.access.types import CHANGES, MAX_ID_BYTES, ROTATED, TOKENS, Token, UserRole
from raftos.state.limits import shown
from raftos.state.tally import enabled_level

_TOKEN = """
SELECT hash, role, user, label, source, expires_ms, ttl_ms, creators FROM tokens
WHERE id = ? AND hash != '' AND ifnull(expires_ms > ?, 1)
"""  # noqa: S105 - a query
_ADD = """
INSERT INTO tokens (id, hash, creators, secret, name, role, user, label, created, expires_ms, used_by, source)
SELECT ?, ?, ?, 'current', name, role, user, label, created, expires_ms, '', id FROM tokens WHERE id = ?
"""
_REPLACE = """
UPDATE tokens SET expires_ms = min(ifnull(expires_ms, ?1), ?1), secret = iif(secret IS NULL, NULL, 'replaced')
WHERE source = ?2
"""
_COUNT_REPLACED = "SELECT count(*) FROM tokens WHERE source = ? AND secret = 'replaced' AND expires_ms > ?"
_REPLACED = "SELECT source, id FROM tokens WHERE secret = 'replaced' ORDER BY expires_ms, id"
_DELETE_ENDED = "DELETE FROM tokens WHERE source = ? AND expires_ms <= ?"


class RotatedSecret(NamedTuple):
    token: str
    is_current: bool


class _TokenRow(NamedTuple):
    hash: str
    role: UserRole
    user: str | None
    label: str | None
    source: str | None
    expires_ms: int | None
    ttl_ms: int | None
    creators: str | None


def _alias(token_id: str) -> str:
    """Return the id of the row that holds a rotated token's first secret."""
    return f"~{hashlib.sha256(token_id.encode()).hexdigest()}"[:MAX_ID_BYTES]


def row_of(db: sqlite3.Connection, secret_id: str) -> str:
    """Return the id of the row that authenticates a credential with this id, if there still is one."""
    found = db.execute("SELECT 1 FROM tokens WHERE id = ? AND hash = ?", (secret_id, ROTATED)).fetchone()
    return _alias(secret_id) if found else secret_id


def secret_in(db: sqlite3.Connection, row_id: str) -> RotatedSecret | None:
    """Return the rotated token whose secret a row holds, and whether that is current; None for other rows."""
    if enabled_level(db) < TOKEN_ROTATION_SINCE:
        return None
    query = "SELECT source, secret FROM tokens WHERE id = ? AND secret IS NOT NULL"
    row = db.execute(query, (row_id,)).fetchone()
    return RotatedSecret(row[0], row[1] == "current") if row else None


def token_of(db: sqlite3.Connection, row_id: str) -> str:
    """Return the id of a token, given that or the id of one of its secrets."""
    secret = secret_in(db, row_id)
    return secret.token if secret else row_id


def without_secrets(db: sqlite3.Connection) -> str:
    """Return an SQL condition on the table `tokens` that leaves out the rows of rotated secrets."""
    return "secret IS NULL" if enabled_level(db) >= TOKEN_ROTATION_SINCE else "1"


def with_old_secrets(db: sqlite3.Connection, tokens: list[Token]) -> list[Token]:
    """Add the ids of replaced secrets to stored tokens, in the order in which their overlaps end."""
    if enabled_level(db) < TOKEN_ROTATION_SINCE:
        return tokens
    replaced = defaultdict(list)
    for token_id, secret_id in db.execute(_REPLACED):
        replaced[token_id].append(secret_id)
    return [msgspec.structs.replace(each, old_secrets=tuple(replaced[each.id])) for each in tokens]


def delete_secrets(db: sqlite3.Connection, token_id: str, context: Context) -> None:
    """Delete the rows of all secrets of a rotated token."""
    if context.level >= TOKEN_ROTATION_SINCE:
        statement = "DELETE FROM tokens WHERE source = ? AND secret IS NOT NULL"
        context.counts[TOKENS] -= db.execute(statement, (token_id,)).rowcount


def revoke_replaced(db: sqlite3.Connection, row_id: str, token_id: str, context: Context) -> None:
    """End one overlap early. The token's browser sessions end too, because any may come from that secret."""
    statement = "DELETE FROM tokens WHERE source = ? AND (id = ? OR secret IS NULL)"
    context.counts[TOKENS] -= db.execute(statement, (token_id, row_id)).rowcount
    context.counts[CHANGES] += 1


def rotate(db: sqlite3.Connection, token_id: str, command: RotateToken, context: Context) -> Rejected | None:
    """Give a token a new secret, and let its earlier ones expire after the overlap; or return a rejection.

    The quota of tokens does not apply, so that a leaked secret can always be replaced.
    """
    now_ms = context.time_ms
    if (row := db.execute(_TOKEN, (token_id, now_ms)).fetchone()) is None:
        return _missing(command)
    stored = _TokenRow(*row)
    if rejected := _reject_caller(db, token_id, stored, command) or _reject_secret(
        db, token_id, stored, command, now_ms
    ):
        return rejected
    if stored.hash != ROTATED:
        db.execute(_ADD, (_alias(token_id), stored.hash, stored.creators, token_id))
        context.counts[TOKENS] += 1
    ttl_ms = command.ttl_ms or stored.ttl_ms
    overlap_ms = min(command.overlap_ms, ttl_ms or command.overlap_ms)
    db.execute(_REPLACE, (now_ms + overlap_ms, token_id))
    context.counts[TOKENS] -= db.execute(_DELETE_ENDED, (token_id, now_ms)).rowcount
    renewed = (ROTATED, ttl_ms, ttl_ms and now_ms + ttl_ms, token_id)
    db.execute("UPDATE tokens SET hash = ?, ttl_ms = ?, expires_ms = ? WHERE id = ?", renewed)
    chain = None if stored.user else creators.chain_of(db, principals.caller_of(command.origin).principal)
    db.execute(_ADD, (command.secret_id, command.hash, chain, token_id))
    context.counts[TOKENS] += 1
    context.counts[CHANGES] += 1
    return None


def _missing(command: RotateToken) -> Rejected:
    option = " --personal" if isinstance(command, RotatePersonalToken) else ""
    return Rejected("not_found", f"there is no token {shown(command.id)}; see `raftos token ls{option}`")


def _reject_caller(
    db: sqlite3.Connection, token_id: str, stored: _TokenRow, command: RotateToken
) -> Rejected | None:
    """Return a rejection unless the caller may rotate this token."""
    caller = principals.caller_of(command.origin)
    is_personal = isinstance(command, RotatePersonalToken)
    if is_personal and (stored.user is None or caller.principal != f"user:{stored.user}"):
        return _missing(command)
    if stored.source or (stored.user and not stored.label):
        return Rejected("conflict", "a login cannot be rotated; log in again")
    if stored.user and not is_personal:
        return Rejected("conflict", f"only {shown(stored.user)} can rotate this token, with --personal")
    if caller.principal == f"token:{token_id}":
        return Rejected("denied", "a token cannot rotate itself; use another admin's login or token")
    role = principals.role_of(db, caller) or "viewer"
    if is_personal and principals.lower_role(stored.role, role) != stored.role:
        return Rejected("denied", f"a personal token cannot have a higher role than yours, {role}")
    return None


def _reject_secret(
    db: sqlite3.Connection, token_id: str, stored: _TokenRow, command: RotateToken, now_ms: int
) -> Rejected | None:
    """Reject a new secret if its id is taken, its lifetime is unknown, or too many old ones are valid."""
    new_ids = (command.secret_id, None if stored.hash == ROTATED else _alias(token_id))
    is_taken = db.execute("SELECT 1 FROM tokens WHERE id IN (?, ?)", new_ids).fetchone()
    if is_taken or command.secret_id == _alias(token_id):
        return Rejected("conflict", f"the id {shown(command.secret_id)} is taken; use another")
    if stored.expires_ms and not (command.ttl_ms or stored.ttl_ms):
        return Rejected("conflict", "the lifetime of this token was not recorded; give one with --ttl")
    [(replaced,)] = db.execute(_COUNT_REPLACED, (token_id, now_ms))
    if command.overlap_ms and replaced >= MAX_REPLACED:
        return Rejected("limit_reached", f"{replaced} old secrets are still valid; wait, or use --overlap 0")
    return None
