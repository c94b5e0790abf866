"""When a token was created and last used, and who made it.

Both dates are wall-clock time: cluster time stops during an outage, so an old use would still seem recent.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable
from typing import Annotated, ClassVar

import msgspec

from raftos.levels import TOKEN_ACTIVITY_SINCE, TOKEN_CREATORS_SINCE
from raftos.state.command import MAX_ROWS, Command, Ok, Result, described
from raftos.state.domain import Context
from raftos.state.domains.access import creators
from raftos.state.domains.access.types import MAX_ID_BYTES, Token
from raftos.state.limits import check_count, check_name
from raftos.state.tally import enabled_level

PRECISION_MS = 3_600_000
"""A token in constant use is written this often."""
MAX_RECORDED = MAX_ROWS // 2
"""A use also counts for the token from which a secret or browser session is derived."""

_RECORD = "UPDATE tokens SET used_ms = ?1 WHERE id IN (?2, (SELECT source FROM tokens WHERE id = ?2))"
_IS_OUTDATED = "SELECT 1 FROM tokens WHERE id = ? AND ifnull(abs(? - used_ms) >= ?, 1)"
_DATES = "SELECT created_ms, used_ms FROM tokens WHERE id = ?"


class RecordUses(Command, frozen=True, tag="access.record_uses"):
    """Set the last use of tokens to now."""

    since: ClassVar[int] = TOKEN_ACTIVITY_SINCE
    internal: ClassVar[bool] = True

    ids: Annotated[tuple[str, ...], described("The tokens, or their secrets. Unknown ones are ignored.")]

    def validate(self) -> None:
        check_count("tokens", len(self.ids), 1, MAX_RECORDED)
        for token_id in self.ids:
            check_name("id", token_id, MAX_ID_BYTES)


class UsesRecorded(msgspec.Struct, frozen=True):
    """The date that was stored."""

    used_ms: int


def apply_record_uses(db: sqlite3.Connection, command: RecordUses, context: Context) -> Result:
    used_ms = context.wall_of(context.time_ms)
    db.executemany(_RECORD, [(used_ms, token_id) for token_id in command.ids])
    return Ok(UsesRecorded(used_ms))


def record_creation(db: sqlite3.Connection, token_id: str, context: Context) -> None:
    """Store the creation date of a new token, if the feature level has that column."""
    if context.level >= TOKEN_ACTIVITY_SINCE:
        db.execute(
            "UPDATE tokens SET created_ms = ? WHERE id = ?", (context.wall_of(context.time_ms), token_id)
        )


def outdated(db: sqlite3.Connection, ids: Iterable[str], wall_ms: int) -> tuple[str, ...]:
    """Return those of the tokens for which a use at `wall_ms` must be recorded."""
    return tuple(each for each in ids if db.execute(_IS_OUTDATED, (each, wall_ms, PRECISION_MS)).fetchone())


def with_activity(db: sqlite3.Connection, tokens: list[Token]) -> list[Token]:
    """Add the creator and the dates to stored tokens."""
    level = enabled_level(db)
    if level < TOKEN_CREATORS_SINCE:
        return tokens
    found = []
    for token in tokens:
        dates = db.execute(_DATES, (token.id,)).fetchone() if level >= TOKEN_ACTIVITY_SINCE else (None, None)
        created_ms, used_ms = dates
        creator = creators.latest(db, token.id)
        found.append(msgspec.structs.replace(token, creator=creator, created_ms=created_ms, used_ms=used_ms))
    return found
