"""What is remembered about a program's token after its end.

- `expired_tokens` has the rights of one that expired with unfinished tasks, so that they can store their
  results. A row lasts as long as the principal's row `expired:NUMBER`, or until the token is revoked.
- `former_token_names` has the names that left data under `{user}` grants, which a new user must not inherit.
"""

from __future__ import annotations

import sqlite3

from raftos.levels import FORMER_TOKENS_SINCE
from raftos.state.domain import Context
from raftos.state.domains.access import creators, names, policies, principals
from raftos.state.domains.access.grants import Grants
from raftos.state.domains.access.types import CHANGES, MAX_TOKENS, POLICY_ROLES, Origin, Token
from raftos.state.tally import enabled_level

_KEEP = """
REPLACE INTO expired_tokens (number, id, name, role, expires_ms, grant_name, policies, creators)
SELECT ?, id, name, role, expires_ms, ?, ?, ? FROM tokens WHERE id = ?
"""
_DELETE_FINISHED = (
    "DELETE FROM expired_tokens WHERE 'expired:' || number NOT IN (SELECT name FROM principals)"
)
_DELETE_OLDEST_NAME = """
DELETE FROM former_token_names WHERE name = (SELECT name FROM former_token_names ORDER BY revision, name)
"""


def keep_rights(db: sqlite3.Connection, token_id: str, context: Context) -> None:
    """Store the rights of an expired token, so that its unfinished tasks can store their results.

    Call it before an expired token is deleted, and `delete_finished` afterwards.
    """
    principal = f"token:{token_id}"
    if context.level < FORMER_TOKENS_SINCE or (subject := policies.subject_of(db, principal)) is None:
        return
    if number := principals.number_of(db, principal):
        attached = " ".join(policies.effective(db, principal))
        db.execute(
            _KEEP, (number, subject.name, attached, " ".join(creators.of_token(db, token_id)), token_id)
        )


def delete_finished(db: sqlite3.Connection, context: Context) -> None:
    """Delete the stored rights of the expired tokens whose tasks have all ended."""
    if context.level >= FORMER_TOKENS_SINCE:
        db.execute(_DELETE_FINISHED)


def grants_of(db: sqlite3.Connection, origin: Origin) -> Grants | None:
    """Return what the policies of an expired owner grant now; None for any other owner."""
    if enabled_level(db) < FORMER_TOKENS_SINCE:
        return None
    query = "SELECT role, grant_name, policies FROM expired_tokens WHERE number = ?"
    if (row := db.execute(query, (origin.number,)).fetchone()) is None:
        return None
    role, name, attached = row
    return policies.grants_with(db, policies.Subject(role, name), attached.split())


def find_expired(db: sqlite3.Connection, token_id: str) -> tuple[int, Token] | None:
    """Return the principal's number and the record of an expired token."""
    if enabled_level(db) < FORMER_TOKENS_SINCE:
        return None
    query = "SELECT number, name, role, expires_ms FROM expired_tokens WHERE id = ? ORDER BY number"
    if (row := db.execute(query, (token_id,)).fetchone()) is None:
        return None
    number, name, role, expires_ms = row
    return number, Token(token_id, name, role, expires_ms, None)


def revoke_expired(db: sqlite3.Connection, token_id: str, context: Context) -> Token | None:
    """Cancel the tasks of an expired token, and end their rights. None if there is no such token."""
    if (found := find_expired(db, token_id)) is None:
        return None
    number, token = found
    principals.retire(db, f"expired:{number}", context, cancel_tasks=True)
    delete_finished(db, context)
    context.counts[CHANGES] += 1
    return token


def remember_name(db: sqlite3.Connection, token_id: str, context: Context) -> None:
    """Record a token's name if it has data under `{user}` grants, which a new user must not inherit.

    Call it before a token is deleted.
    """
    principal = f"token:{token_id}"
    subject = policies.subject_of(db, principal) if context.level >= FORMER_TOKENS_SINCE else None
    if subject is None or subject.name is None or subject.role not in POLICY_ROLES:
        return
    attached = sorted({*policies.effective(db, principal), *policies_of_name(db, subject.name)})
    if any(names.has_data(db, each) for each in policies.name_prefixes(db, subject.name, attached)):
        row = (subject.name, " ".join(attached), context.revision)
        db.execute("REPLACE INTO former_token_names (name, policies, revision) VALUES (?, ?, ?)", row)
        if db.execute("SELECT count(*) FROM former_token_names").fetchone()[0] > MAX_TOKENS:
            db.execute(_DELETE_OLDEST_NAME)


def policies_of_name(db: sqlite3.Connection, name: str) -> list[str]:
    """Return the policies of the former tokens of this name that left data."""
    row = db.execute("SELECT policies FROM former_token_names WHERE name = ?", (name,)).fetchone()
    return row[0].split() if row else []


def pass_name_to_user(db: sqlite3.Connection, name: str, context: Context) -> None:
    """Before a user is created, treat a former token of that name like a removed user."""
    if context.level >= FORMER_TOKENS_SINCE and (attached := policies_of_name(db, name)):
        db.execute("DELETE FROM former_token_names WHERE name = ?", (name,))
        names.save(db, name, names.removed(db, name) or names.RemovedUser(1, 1, attached))
