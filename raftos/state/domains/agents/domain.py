"""The schema, apply functions, queries and invariants of the agent registry."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from itertools import takewhile

import msgspec

from raftos.errors import NotFound
from raftos.levels import NODE_EVENTS_SINCE, TASKS_SINCE
from raftos.state.clock import wall_of
from raftos.state.command import Ok, Rejected, Result
from raftos.state.compat.messages import reworded
from raftos.state.domain import Context, Domain, deposed
from raftos.state.domains.agents import departed, drains
from raftos.state.domains.agents.types import (
    AGENTS,
    ANSWERS,
    ISOLATED,
    MAX_AGENTS,
    Agent,
    AgentDrained,
    AgentForgotten,
    AgentMarked,
    AgentName,
    AgentRegistered,
    Agents,
    Drain,
    Expire,
    Forget,
    Get,
    Lead,
    Leading,
    List,
    Mark,
    Register,
    State,
    Undrain,
)
from raftos.state.limits import shown
from raftos.state.tally import LEADING_TERM, Tally

SCHEMA = """
CREATE TABLE IF NOT EXISTS agents (
    name TEXT PRIMARY KEY,
    id TEXT NOT NULL UNIQUE,
    endpoint TEXT NOT NULL,
    version TEXT NOT NULL,
    state TEXT NOT NULL,
    draining INTEGER NOT NULL,
    since_ms INTEGER NOT NULL,
    more BLOB NOT NULL
) STRICT, WITHOUT ROWID;
"""


# Functions that apply committed commands to the `agents` table


class Details(msgspec.Struct, frozen=True, array_like=True):
    """The fields of an agent that no query filters by, stored in one msgpack column."""

    capacity: dict[str, int]
    labels: dict[str, str]
    level: int | msgspec.UnsetType = msgspec.UNSET
    address: str | msgspec.UnsetType = msgspec.UNSET
    holder: str | msgspec.UnsetType = msgspec.UNSET


_encode = msgspec.msgpack.Encoder().encode
decode_details = msgspec.msgpack.Decoder(Details).decode

_BY_ID = "SELECT name FROM agents WHERE id = ?"
_ALL = (
    # Only constants are interpolated, so SQL injection is impossible.
    f"SELECT name, id, endpoint, version, state, draining, {wall_of('since_ms')}, more "  # noqa: S608
    "FROM agents"
)
_BY_NAME = _ALL + " WHERE name = ?"
_WRITE = """
REPLACE INTO agents (name, id, endpoint, version, state, draining, since_ms, more)
VALUES (?1, ?2, ?3, ?4, 'alive', ?5,
    ifnull((SELECT since_ms FROM agents WHERE name = ?1 AND state = 'alive'), ?6), ?7)
"""
_ALIVE = "SELECT name FROM agents WHERE id = ? AND state = 'alive'"
_MARK = "UPDATE agents SET state = ?, since_ms = ? WHERE name = ?"
_DRAIN = "UPDATE agents SET draining = ? WHERE name = ?"


def find_agent(db: sqlite3.Connection, name: str) -> Agent | None:
    """Return the agent with this node name, if any."""
    row = db.execute(_BY_NAME, (name,)).fetchone()
    return _agent(db, *row) if row else None


def with_id(db: sqlite3.Connection, agent_id: str) -> Agent | None:
    """Return the agent with this id, if any."""
    row = db.execute(_BY_ID, (agent_id,)).fetchone()
    return find_agent(db, row[0]) if row else None


def _agent(
    db: sqlite3.Connection,
    name: str,
    agent_id: str,
    endpoint: str,
    version: str,
    state: State,
    draining: int,
    since_ms: int,
    more: bytes,
) -> Agent:
    """Build an agent from the columns of its row."""
    rest = decode_details(more)
    return Agent(
        name=name,
        id=agent_id,
        endpoint=endpoint,
        version=version,
        state=state,
        draining=bool(draining),
        since_ms=since_ms,
        capacity=rest.capacity,
        labels=rest.labels,
        level=rest.level,
        address=rest.address or msgspec.UNSET,
        holder=rest.holder,
        drain=(drains.status_of(db, name) if draining else None) or msgspec.UNSET,
    )


def _missing(name: str) -> Rejected:
    return Rejected(
        "not_found",
        reworded(
            "no_agent", "no node named {name} runs tasks; `raftos node ls` lists the nodes", name=shown(name)
        ),
    )


def apply_lead(_db: sqlite3.Connection, command: Lead, context: Context) -> Result:
    """Record the term of the leader that now runs the planners, unless a later term is recorded."""
    if command.term < context.counts[LEADING_TERM]:
        return Rejected(
            "conflict",
            reworded(
                "already_leading",
                "the leader of term {term} has already taken over scheduling",
                term=context.counts[LEADING_TERM],
            ),
        )
    context.counts[LEADING_TERM] = command.term
    return Ok(Leading(command.term))


def apply_register(db: sqlite3.Connection, command: Register, context: Context) -> Result:
    if rejected := deposed(command.term, context):
        return rejected
    registered = db.execute(_BY_ID, (command.id,)).fetchone()
    is_renamed = bool(registered) and registered[0] != command.name
    if is_renamed and not departed.may_rename(db, registered[0], context):
        return Rejected(
            "conflict",
            reworded(
                "agent_renamed",
                "this node is registered as {name}; to rename it, stop it and run `raftos node "
                "remove` for that name",
                name=shown(registered[0]),
            ),
        )
    agent = find_agent(db, command.name)
    if agent and agent.id != command.id and agent.state == "alive":
        return Rejected(
            "conflict", f"the name {shown(command.name)} belongs to another machine; choose another name"
        )
    if agent is None:
        if context.counts[AGENTS] >= context.most[AGENTS]:
            return Rejected(
                "limit_reached",
                reworded(
                    "agent_limit",
                    "the limit of {count} nodes is reached; remove retired ones with `raftos node remove`",
                    count=context.counts[AGENTS],
                ),
            )
        context.counts[AGENTS] += 1
    if is_renamed:
        departed.delete(db, registered[0], context)
    draining = agent.draining if agent else drains.inherit(db, command.name, context)
    optional = tuple(takewhile(lambda value: value is not msgspec.UNSET, (command.level, command.address)))
    if command.holder:
        optional = (command.level or TASKS_SINCE, command.address or "", command.holder)
    # Encode a plain tuple in the field order of the `Details` struct, so that unset trailing fields can be
    # left out: msgspec cannot encode UNSET in an array-like struct.
    more = _encode((command.capacity, command.labels, *optional))
    row = (command.name, command.id, command.endpoint, command.version, draining, context.time_ms, more)
    db.execute(_WRITE, row)
    if not registered:
        departed.claim_credentials(db, command.id, context)
    context.emit(AgentRegistered(command.name))
    return Ok(find_agent(db, command.name))


def apply_mark(db: sqlite3.Connection, command: Mark, context: Context) -> Result:
    """Record that an agent went down or came back."""
    if rejected := deposed(command.term, context):
        return rejected
    agent = find_agent(db, command.name)
    if agent is None:
        return _missing(command.name)
    if agent.state == command.state:
        return Rejected("conflict", f"{shown(command.name)} is {command.state} already")
    db.execute(_MARK, (command.state, context.time_ms, command.name))
    context.emit(AgentMarked(command.name, command.state))
    return Ok(msgspec.structs.replace(agent, state=command.state, since_ms=context.wall_of(context.time_ms)))


def apply_drain(db: sqlite3.Connection, command: Drain, context: Context) -> Result:
    agent = find_agent(db, command.name)
    if agent is None:
        return _missing(command.name)
    drains.begin(db, command, context)
    if not agent.draining or command.reason is not None or command.deadline_ms is not None:
        db.execute(_DRAIN, (True, command.name))
        event = AgentDrained(command.name, draining=True)
        if context.level >= NODE_EVENTS_SINCE:
            by = command.by or msgspec.UNSET
            event = msgspec.structs.replace(event, by=by, reason=command.reason or msgspec.UNSET)
        context.emit(event)
    return Ok(find_agent(db, command.name))


def apply_undrain(db: sqlite3.Connection, command: Undrain, context: Context) -> Result:
    agent = find_agent(db, command.name)
    had_drain = drains.end(db, command.name, context)
    if agent is None:
        return Ok(_removed(command.name)) if had_drain else _missing(command.name)
    if agent.draining:
        db.execute(_DRAIN, (False, command.name))
        context.emit(AgentDrained(command.name, draining=False))
    return Ok(find_agent(db, command.name))


def _removed(name: str) -> Agent:
    """Return what is known of a node that has been removed."""
    return Agent(
        name, id="", endpoint="", version="", state="down", draining=False, since_ms=0, capacity={}, labels={}
    )


def apply_forget(db: sqlite3.Connection, command: Forget, context: Context) -> Result:
    agent = find_agent(db, command.name)
    if agent is None:
        return _missing(command.name)
    if agent.state == "alive":
        return Rejected(
            "conflict", f"{shown(command.name)} is alive; stop it first, or drain it to keep tasks away"
        )
    if agent.draining:
        drains.keep_after_removal(db, command.name, context)
    departed.delete(db, command.name, context)
    return Ok(AgentName(command.name))


# Read-only queries of the `agents` table


def all_agents(db: sqlite3.Connection, *, only_alive: bool = False) -> list[Agent]:
    """Return all agents without paging, for a newly elected leader to load into its scheduler."""
    query = f"{_ALL} WHERE state = 'alive'" if only_alive else _ALL
    return [_agent(db, *row) for row in db.execute(query)]


def with_labels(db: sqlite3.Connection, where: dict[str, str]) -> Iterator[Agent]:
    """Yield the agents that have these labels. Only rows that contain their encoding are decoded."""
    pairs = [_encode(label) + _encode(value) for label, value in where.items() if label != "node"]
    query = _ALL + " WHERE name = ifnull(?, name)" + " AND instr(more, ?)" * len(pairs)
    candidates = (_agent(db, *row) for row in db.execute(query, (where.get("node"), *pairs)))
    return (each for each in candidates if where.items() <= {**each.labels, "node": each.name}.items())


def has_only_unisolated_members(db: sqlite3.Connection, now_ms: int | None) -> bool:
    """Whether no listed node is an agent or isolated, even if it is down. None is the last entry's time."""
    has_left = departed.has_left(db) if now_ms is None else departed.has_left(db, str(now_ms))
    is_former_member = "endpoint != '' AND state = 'down'"  # As after a restore. It never leaves.
    is_agent = f"id NOT IN (SELECT id FROM members) AND NOT ({is_former_member})"  # noqa: S608
    agents = f"{_ALL} WHERE {is_agent} AND NOT {has_left}"
    if db.execute(agents).fetchone():
        return False
    listed = f"{_ALL} WHERE name = ? AND NOT {has_left}"
    isolated = with_labels(db, {ISOLATED: "yes"})
    return not any(db.execute(listed, (each.name,)).fetchone() for each in isolated)


def list_agents(db: sqlite3.Connection, query: List) -> Agents:
    page = f"{_ALL} WHERE name > ? AND NOT {departed.has_left(db)} ORDER BY name LIMIT ?"
    return Agents([_agent(db, *row) for row in db.execute(page, (query.after, query.limit))])


def get(db: sqlite3.Connection, query: Get) -> Agent:
    agent = find_agent(db, query.name)
    if agent is None:
        raise NotFound(_missing(query.name).message)
    return agent


def is_registered(db: sqlite3.Connection, agent_id: str) -> bool:
    return db.execute("SELECT 1 FROM agents WHERE id = ?", (agent_id,)).fetchone() is not None


def name_if_alive(db: sqlite3.Connection, agent_id: str) -> str | None:
    """Return the name of the agent with this id, or None unless it is alive."""
    row = db.execute(_ALIVE, (agent_id,)).fetchone()
    return row[0] if row else None


# Consistency check: the stored agent counter must equal the number of rows in the `agents` table


def check(db: sqlite3.Connection) -> Iterator[str]:
    """Yield a message if the tally of agents differs from the number of their rows."""
    [(count,)] = db.execute("SELECT count(*) FROM agents")
    [(tallied,)] = db.execute("SELECT value FROM tallies WHERE name = ?", (AGENTS,))
    if count != tallied:
        yield f"{tallied} agents are counted, {count} are stored"


DOMAIN = Domain(
    name="agents",
    schema=SCHEMA,
    commands={
        Lead: apply_lead,
        Register: apply_register,
        Mark: apply_mark,
        Drain: apply_drain,
        Undrain: apply_undrain,
        Forget: apply_forget,
        Expire: departed.apply_expire,
    },
    queries={List: list_agents, Get: get},
    answers=ANSWERS,
    events=(AgentRegistered, AgentMarked, AgentDrained, AgentForgotten),
    tallies={AGENTS: Tally(MAX_AGENTS, TASKS_SINCE)},
    check=check,
)
