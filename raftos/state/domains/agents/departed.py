"""The end of agents that do not return.

| down for                       | the agent                                                       |
|--------------------------------|-----------------------------------------------------------------|
| 1 h after a drain, else 7 days | has **left**: it is not listed, but can return or be removed    |
| 90 days                        | is deleted, and its tokens are revoked                          |

Neither happens to a member's agent, a drained one, or one with a volume. A credential whose agent has no
record, for example because another took over its name, expires after 90 days unless that agent registers.
All durations are in cluster time, so neither a wrong clock nor an outage ends a credential.
"""

from __future__ import annotations

import sqlite3

import msgspec

from raftos.levels import AGENT_EXPIRY_SINCE, VOLUMES_SINCE
from raftos.state.command import Command, Ok, Result
from raftos.state.domain import Context
from raftos.state.domains.access import CHANGES, Expired, RevokeAgent
from raftos.state.domains.access.tokens import AGENT_CREDENTIAL, apply_revoke_agent
from raftos.state.domains.agents import former_names
from raftos.state.domains.agents.types import AGENTS, SHUTTING_DOWN, AgentForgotten, Expire, Lead
from raftos.state.tally import enabled_level

DAY_MS = 86_400_000
SHUT_DOWN_LEFT_MS = 3_600_000
LEFT_MS = 7 * DAY_MS
KEPT_MS = 90 * DAY_MS
MAX_DELETED = 20
"""The limit for one command, because each revocation reads all tokens."""

_SHUT_DOWN = (msgspec.msgpack.encode(SHUTTING_DOWN) + msgspec.msgpack.encode("yes")).hex()
_APPLIED_MS = "(SELECT time_ms FROM machine)"
_UNCLAIMED = f"{AGENT_CREDENTIAL} AND expires_ms IS NULL AND name NOT IN (SELECT id FROM agents)"  # noqa: S608


def _disposable_condition(db: sqlite3.Connection) -> str:
    """Return an SQL condition for the agents that are down and may leave.

    A member's agent, a drained one and one with a volume may not.
    """
    condition = "state = 'down' AND endpoint = '' AND NOT draining"
    if enabled_level(db) >= VOLUMES_SINCE:
        condition += " AND name NOT IN (SELECT node FROM volumes WHERE node IS NOT NULL)"
    return condition


def has_left(db: sqlite3.Connection, now_ms: str = _APPLIED_MS) -> str:
    """Return an SQL condition on the table `agents` for those that have left.

    `now_ms` is an SQL expression.
    """
    after_ms = f"iif(instr(more, x'{_SHUT_DOWN}'), {SHUT_DOWN_LEFT_MS}, {LEFT_MS})"
    return f"({_disposable_condition(db)} AND since_ms + {after_ms} <= {now_ms})"


def names(db: sqlite3.Connection) -> set[str]:
    """Return the names of the agents that have left."""
    return {name for (name,) in db.execute(f"SELECT name FROM agents WHERE {has_left(db)}")}  # noqa: S608


def _overdue(db: sqlite3.Connection, now_ms: int) -> list[tuple[str, str]]:
    """Return the names and ids of up to `MAX_DELETED` agents that have been down for 90 days."""
    disposable = _disposable_condition(db)
    query = f"SELECT name, id FROM agents WHERE {disposable} AND since_ms <= ? ORDER BY name LIMIT ?"  # noqa: S608
    return db.execute(query, (now_ms - KEPT_MS, MAX_DELETED)).fetchall()


def due(db: sqlite3.Connection, now_ms: int, term: int) -> list[Command]:
    """Return the command that expires departed agents, or one that advances cluster time, if needed.

    This reads all agents and tokens.
    """
    unclaimed = f"SELECT 1 FROM tokens WHERE {_UNCLAIMED}"  # noqa: S608
    if enabled_level(db) >= AGENT_EXPIRY_SINCE and (_overdue(db, now_ms) or db.execute(unclaimed).fetchone()):
        return [Expire()]
    # Queries know only the time of the last entry. Repeating `agents.lead` advances it in an idle cluster.
    leaving = f"SELECT 1 FROM agents WHERE {has_left(db, '?')} AND NOT {has_left(db)}"  # noqa: S608
    return [Lead(term)] if db.execute(leaving, (now_ms,)).fetchone() else []


def apply_expire(db: sqlite3.Connection, _command: Expire, context: Context) -> Result:
    overdue = _overdue(db, context.time_ms)
    for name, agent_id in overdue:
        apply_revoke_agent(db, RevokeAgent(agent_id), context)
        delete(db, name, context)
    _set_expiry(db, _UNCLAIMED, (context.time_ms + KEPT_MS,), context)
    return Ok(Expired(len(overdue)))


def delete(db: sqlite3.Connection, name: str, context: Context) -> None:
    """Delete an agent's record, and emit the event."""
    db.execute("DELETE FROM agents WHERE name = ?", (name,))
    former_names.add(db, name, context)
    context.counts[AGENTS] -= 1
    context.emit(AgentForgotten(name))


def may_rename(db: sqlite3.Connection, name: str, context: Context) -> bool:
    """Whether the agent of this name may return under another name.

    An agent that has left may, since no list shows its old one.
    """
    query = f"SELECT 1 FROM agents WHERE {has_left(db, '?')} AND name = ?"  # noqa: S608
    return context.level >= AGENT_EXPIRY_SINCE and bool(db.execute(query, (context.time_ms, name)).fetchone())


def claim_credentials(db: sqlite3.Connection, agent_id: str, context: Context) -> None:
    """Cancel the expiry of the credentials of an agent that gets a record."""
    if context.level >= AGENT_EXPIRY_SINCE:
        condition = f"{AGENT_CREDENTIAL} AND name = ? AND expires_ms > ?"
        _set_expiry(db, condition, (None, agent_id, context.time_ms), context)


def _set_expiry(
    db: sqlite3.Connection, condition: str, parameters: tuple[object, ...], context: Context
) -> None:
    """Set the expiry of the tokens that an SQL condition selects. The first parameter is that expiry."""
    if db.execute(f"UPDATE tokens SET expires_ms = ? WHERE {condition}", parameters).rowcount:  # noqa: S608
        context.counts[CHANGES] += 1
