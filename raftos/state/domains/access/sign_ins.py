"""Groups the logins of one browser, so that revoking any of them revokes all.

Each member's address is another origin, so a browser gets another login at each failover. From
`SIGN_INS_SINCE` on, the column `tokens.sign_in` has the same value for all of them: the id of the first.

| new login                                  | its sign-in                                         |
|--------------------------------------------|-----------------------------------------------------|
| by password, in a browser                  | a new one                                           |
| derived from a token or a terminal's login | a new one, so that the parent outlives it           |
| derived from a browser's login             | that login's                                        |
| in place of another login in that browser  | as above; the replaced login's sign-in is merged in |

A derived login from a lower level has no value, and counts as the first of its sign-in.
"""

from __future__ import annotations

import sqlite3

from raftos.levels import SIGN_INS_SINCE
from raftos.state.domains.access.types import CreateToken
from raftos.state.tally import enabled_level

MAX_MERGED = 150
"""Each login may get five derived ones later, and one revocation must stay below 1,000 rows."""

_SIGN_IN = """
SELECT ifnull(sign_in, id) FROM tokens
WHERE id = ? AND (sign_in IS NOT NULL OR (source IS NOT NULL AND secret IS NULL))
"""
_LOGINS = "SELECT id FROM tokens WHERE sign_in = ?1 OR id = ?1 ORDER BY id"
_ASSIGN = "UPDATE tokens SET sign_in = ? WHERE id = ?"


def of(db: sqlite3.Connection, token_id: str) -> str | None:
    """Return the sign-in of a browser's login; None for any other token."""
    if enabled_level(db) < SIGN_INS_SINCE:
        return None
    row = db.execute(_SIGN_IN, (token_id,)).fetchone()
    return row[0] if row else None


def logins(db: sqlite3.Connection, sign_in: str) -> list[str]:
    """Return the ids of a sign-in's logins."""
    return [token_id for (token_id,) in db.execute(_LOGINS, (sign_in,))]


def begin(db: sqlite3.Connection, command: CreateToken) -> None:
    """Start a sign-in if a new token is a browser's login by password."""
    if command.user is not None and command.is_browser_login:
        add(db, command.id, command.id)


def add(db: sqlite3.Connection, token_id: str, sign_in: str) -> None:
    db.execute(_ASSIGN, (sign_in, token_id))


def merge(db: sqlite3.Connection, replaced: str, sign_in: str) -> None:
    """Move the logins of the sign-in `replaced` to `sign_in`, unless that would get too large."""
    moved = logins(db, replaced)
    if len(moved) + len(logins(db, sign_in)) <= MAX_MERGED:
        db.executemany(_ASSIGN, [(sign_in, token_id) for token_id in moved])
