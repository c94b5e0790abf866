"""Who has seen a token's secret, so that a removal can name and revoke those tokens.

The column `creators` holds the principal that created the secret, after the creators of that principal if it
is a token: `user:eve token:a` if Eve's token `a` created it. So revoking `a` does not hide the chain.
An agent's credential has `agent:ID` instead, with the first of the credentials that it was exchanged for.
It has `claim:ID` if that first one was issued for a registered agent to a caller without its credential.
"""

from __future__ import annotations

import sqlite3

from raftos.levels import TOKEN_CREATORS_SINCE
from raftos.state.domains.access.types import ROTATED, CreateToken
from raftos.state.tally import enabled_level

KEPT_AT_EACH_END = 16
"""A longer chain loses its middle."""

_OF_TOKEN = "SELECT creators FROM tokens WHERE (id = ?1 OR source = ?1) AND hash != ?2 ORDER BY id"  # noqa: S105
_CREATED = """
SELECT ifnull(source, id) FROM tokens
WHERE instr(' ' || creators || ' ', ?1) AND hash != ?2 AND secret IS NOT 'replaced'
UNION SELECT id FROM expired_tokens WHERE instr(' ' || creators || ' ', ?1)
"""
_REPLACED = "SELECT id, source FROM tokens WHERE instr(' ' || creators || ' ', ?) AND secret = 'replaced'"
_LATEST = """
SELECT coalesce(
    (SELECT creators FROM tokens WHERE source = ?1 AND secret = 'current'),
    creators, 'user:' || user, iif(source = 'admin', 'cluster', 'token:' || source)
) FROM tokens WHERE id = ?1
"""
_UNATTRIBUTED = """
SELECT id FROM tokens
WHERE creators IS NULL AND user IS NULL AND source IS NULL AND hash NOT IN ('', ?) AND used_by != name
"""
_LATER_CLAIMS = """
SELECT other.id FROM tokens AS own JOIN tokens AS other ON other.created > own.created
WHERE own.id = ? AND own.used_by = own.name AND other.name = own.name
    AND other.source IS NULL AND other.creators GLOB 'claim:*' AND other.creators IS NOT own.creators
"""


def of_token(db: sqlite3.Connection, token_id: str) -> list[str]:
    """Return the creators of all valid secrets of a token."""
    chains = [chain for (chain,) in db.execute(_OF_TOKEN, (token_id, ROTATED)) if chain]
    return list(dict.fromkeys(" ".join(chains).split()))


def chain_of(db: sqlite3.Connection, principal: str) -> str:
    """Return the value of `creators` for a secret that this principal creates."""
    kind, _, token_id = principal.partition(":")
    chain = [*(of_token(db, token_id) if kind == "token" else ()), principal]
    del chain[KEPT_AT_EACH_END:-KEPT_AT_EACH_END]
    return " ".join(chain)


def record(db: sqlite3.Connection, command: CreateToken) -> None:
    """Store the chain of creators of a new token, if its command names a creator."""
    if command.creator:
        db.execute("UPDATE tokens SET creators = ? WHERE id = ?", (chain_of(db, command.creator), command.id))


def created_by(db: sqlite3.Connection, principal: str) -> list[str]:
    """Return the ids of the tokens whose current secret comes from a principal.

    They include expired tokens that still have tasks.
    """
    return [token_id for (token_id,) in db.execute(_CREATED, (f" {principal} ", ROTATED))]


def replaced_secrets(db: sqlite3.Connection, principal: str) -> dict[str, str]:
    """Return the rows of the replaced secrets that come from a principal, each with the id of its token."""
    return dict(db.execute(_REPLACED, (f" {principal} ",)))


def latest(db: sqlite3.Connection, token_id: str) -> str | None:
    """Return the principal that made a stored token's current secret, if one is recorded."""
    [(chain,)] = db.execute(_LATEST, (token_id,))
    if not chain or chain.startswith(("agent:", "claim:")):
        return None
    return str(chain.split()[-1])


def unattributed(db: sqlite3.Connection) -> list[str]:
    """Return the ids of the tokens from before creators were recorded.

    Logins and agents' credentials are left out.
    """
    return [token_id for (token_id,) in db.execute(_UNATTRIBUTED, (ROTATED,))]


def enrollment_of(db: sqlite3.Connection, credential: str) -> str:
    """Return a value that is equal for all of an agent's credentials that were exchanged for one another.

    It is empty if that is not recorded.
    """
    if enabled_level(db) < TOKEN_CREATORS_SINCE:
        return ""
    row = db.execute("SELECT creators FROM tokens WHERE id = ?", (credential,)).fetchone()
    return str(row[0]) if row and row[0] else f"agent:{credential}"


def new_claim(db: sqlite3.Connection, credential: str) -> str:
    """Return the enrollment of a credential that claims a registered agent's id.

    Empty if that is not recorded.
    """
    return f"claim:{credential}" if enabled_level(db) >= TOKEN_CREATORS_SINCE else ""


def later_claims(db: sqlite3.Connection, credential: str) -> set[str]:
    """Return the credentials with which others have claimed an agent's id since it got this one."""
    if enabled_level(db) < TOKEN_CREATORS_SINCE:
        return set()
    return {token_id for (token_id,) in db.execute(_LATER_CLAIMS, (credential,))}
