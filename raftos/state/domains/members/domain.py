"""The schema, apply functions, queries and invariants of current and removed members."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator

from raftos.errors import InvalidInput, NotFound
from raftos.levels import FIRST_LEVEL, NODE_EVENTS_SINCE, REQUIRED_ENCRYPTION_SINCE
from raftos.state.clock import wall_of
from raftos.state.command import MAX_ROWS, Ok, Rejected, Result
from raftos.state.compat.messages import reworded
from raftos.state.domain import Context, Domain
from raftos.state.domains.authority.domain import start_record
from raftos.state.domains.members import disks
from raftos.state.domains.members.types import (
    ANSWERS,
    ENCRYPTION_REQUIRED,
    MAX_MEMBERS,
    MAX_REMOVED,
    Announce,
    Forget,
    Get,
    List,
    ListRemoved,
    Mark,
    Marked,
    Member,
    MemberAnnounced,
    MemberMarked,
    MemberRegistered,
    MemberRemoved,
    Members,
    RecordDisk,
    Register,
    RemovedMember,
    RemovedMembers,
)
from raftos.state.tally import CLUSTER_LEVEL, Tally

SCHEMA = """
CREATE TABLE IF NOT EXISTS members (
    id TEXT PRIMARY KEY,
    name TEXT NOT NULL UNIQUE,
    endpoint TEXT NOT NULL,
    peer_address TEXT NOT NULL,
    version TEXT NOT NULL,
    state TEXT NOT NULL,
    since_ms INTEGER NOT NULL,
    level INTEGER NOT NULL
) STRICT, WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS members_removed (
    id TEXT PRIMARY KEY,
    name TEXT NOT NULL,
    removed_ms INTEGER NOT NULL
) STRICT, WITHOUT ROWID;
"""


# SQL statements and functions that apply the commands that change member records

_HAS_NAME = "SELECT id FROM members WHERE name = ?"
_WAS_REMOVED = "SELECT 1 FROM members_removed WHERE id = ?"
_VERSION = "SELECT version, state, since_ms, level FROM members WHERE id = ?"
_STATE = "SELECT state, since_ms FROM members WHERE id = ?"
_WRITE = """
REPLACE INTO members (id, name, endpoint, peer_address, version, state, since_ms, level)
VALUES (?, ?, ?, ?, ?, ?, ?, ?)
"""
_MARK = "UPDATE members SET state = ?, since_ms = ? WHERE id = ?"
_NAME = "SELECT name FROM members WHERE id = ?"
_COUNT = "SELECT COUNT(*) FROM members"
_DELETE = "DELETE FROM members WHERE id = ?"
_ADD_REMOVED = "INSERT INTO members_removed (id, name, removed_ms) VALUES (?, ?, ?)"
_TRIM_REMOVED = """
DELETE FROM members_removed WHERE id IN
    (SELECT id FROM members_removed ORDER BY removed_ms DESC, id LIMIT -1 OFFSET ?)
"""


def _check_admission(db: sqlite3.Connection, member_id: str, name: str) -> Rejected | None:
    """Return a rejection if the id was removed, the name is taken, or the member limit is reached."""
    if db.execute(_WAS_REMOVED, (member_id,)).fetchone():
        return Rejected(
            "conflict",
            f"member {member_id} was removed from the cluster; let the machine join again under a new id",
        )
    owner = db.execute(_HAS_NAME, (name,)).fetchone()
    if owner is not None and owner[0] != member_id:
        return Rejected("conflict", f"the name {name!r} belongs to another member; choose another name")
    if not db.execute(_NAME, (member_id,)).fetchone():
        (count,) = db.execute(_COUNT).fetchone()
        if count >= MAX_MEMBERS:
            return Rejected(
                "limit_reached",
                reworded(
                    "member_limit",
                    "the limit of {count} members is reached; remove those that never joined (see "
                    "`raftos node ls`)",
                    count=count,
                ),
            )
    return None


def apply_announce(db: sqlite3.Connection, command: Announce, context: Context) -> Result:
    """Record the name and addresses of a joining member."""
    if rejected := _check_admission(db, command.id, command.name):
        return rejected
    known = db.execute(_VERSION, (command.id,)).fetchone()
    known = known or ("", "joining", context.time_ms, FIRST_LEVEL)
    db.execute(_WRITE, (command.id, command.name, command.endpoint, command.peer_address, *known))
    context.emit(MemberAnnounced(command.id, command.name))
    return Ok(get(db, Get(command.id)))


def apply_register(
    db: sqlite3.Connection, command: Register, context: Context, *, enables_level: bool = True
) -> Result:
    """Record a started member as alive. The first one sets a new cluster's feature level."""
    if rejected := _check_admission(db, command.id, command.name):
        return rejected
    if command.level < context.counts[CLUSTER_LEVEL]:
        return Rejected(
            "conflict",
            f"the cluster has enabled level {context.counts[CLUSTER_LEVEL]}, and the version of "
            f"{command.name!r} knows up to {command.level}; install the version that the other members run",
        )
    if enables_level and not context.counts[CLUSTER_LEVEL]:
        context.enable(command.level)
        start_record(db)
    known = db.execute(_STATE, (command.id,)).fetchone()
    state, known_since_ms = known or (None, None)
    since_ms = known_since_ms if state == "alive" else context.time_ms
    about = (command.version, "alive", since_ms, command.level)
    db.execute(_WRITE, (command.id, command.name, command.endpoint, command.peer_address, *about))
    if state in {"alive", "down"} and context.level >= NODE_EVENTS_SINCE:
        context.emit(MemberRegistered(command.id, command.name, is_restart=True))
    else:
        context.emit(MemberRegistered(command.id, command.name))
    return Ok(get(db, Get(command.id)))


def apply_mark(db: sqlite3.Connection, command: Mark, context: Context) -> Result:
    """Record that a member went down or came back."""
    known = db.execute(_STATE, (command.id,)).fetchone()
    if known is None:
        return Rejected("not_found", f"no member has the id {command.id!r}")
    state, _ = known
    if state != command.expect_state:
        return Rejected("conflict", f"member {command.id!r} is {state}, not {command.expect_state}")
    db.execute(_MARK, (command.state, context.time_ms, command.id))
    context.emit(MemberMarked(command.id, command.state))
    return Ok(Marked(command.id, command.state, context.revision))


def apply_forget(db: sqlite3.Connection, command: Forget, context: Context) -> Result:
    """Move a member's record to the table of removed members."""
    removed = db.execute(_ONE_REMOVED, (command.id,)).fetchone()
    if removed is not None:
        return Ok(RemovedMember(*removed))
    (name,) = db.execute(_NAME, (command.id,)).fetchone() or ("",)
    db.execute(_DELETE, (command.id,))
    disks.forget(db, command.id, context)
    db.execute(_ADD_REMOVED, (command.id, name, context.time_ms))
    db.execute(_TRIM_REMOVED, (MAX_REMOVED,))
    context.emit(MemberRemoved(command.id, name))
    return Ok(RemovedMember(command.id, name, context.wall_of(context.time_ms)))


# SQL statements and functions that read current and removed members

_ALL = (
    # Only constants are interpolated, so SQL injection is impossible.
    f"SELECT id, name, endpoint, peer_address, version, state, {wall_of('since_ms')}, level "  # noqa: S608
    "FROM members"
)
_BY_NAME = _ALL + " ORDER BY name LIMIT ?"
_ONE = _ALL + " WHERE id = ? OR name = ?"
_ALL_REMOVED = f"SELECT id, name, {wall_of('removed_ms')} FROM members_removed"  # noqa: S608 - constants only
_LATEST_REMOVED = _ALL_REMOVED + " ORDER BY removed_ms DESC, id LIMIT ?"
_ONE_REMOVED = _ALL_REMOVED + " WHERE id = ?"


def list_members(db: sqlite3.Connection, _query: List) -> Members:
    rows = db.execute(_BY_NAME, (MAX_ROWS,))
    return Members([Member(*row) for row in rows])


def get(db: sqlite3.Connection, query: Get) -> Member:
    row = db.execute(_ONE, (query.id, query.name)).fetchone()
    if row is None:
        raise NotFound(f"no member is called {query.id or query.name!r}")
    return Member(*row)


def list_removed(db: sqlite3.Connection, _query: ListRemoved) -> RemovedMembers:
    rows = db.execute(_LATEST_REMOVED, (MAX_ROWS,))
    return RemovedMembers([RemovedMember(*row) for row in rows])


# Consistency checks: member records are valid, and no removed member is still listed


def check(db: sqlite3.Connection) -> Iterator[str]:
    """Yield a message for each violated invariant of current and removed members."""
    for row in db.execute(_ALL):
        member = Member(*row)
        if member.state not in {"joining", "alive", "down"}:
            yield f"{member.id!r} has an unknown state: {member.state!r}"
        if db.execute(_WAS_REMOVED, (member.id,)).fetchone():
            yield f"{member.id!r} was removed, but is still listed as a member"
        try:
            Register(
                id=member.id,
                name=member.name,
                endpoint=member.endpoint,
                peer_address=member.peer_address,
                version=member.version,
                level=member.level,
            ).validate()
        except InvalidInput as error:
            yield f"{member.id!r}: {error.message}"
    yield from disks.check(db)
    (removed,) = db.execute("SELECT COUNT(*) FROM members_removed").fetchone()
    if removed > MAX_REMOVED:
        yield f"{removed} removed members are stored, more than {MAX_REMOVED}"


DOMAIN = Domain(
    name="members",
    schema=SCHEMA,
    commands={
        Announce: apply_announce,
        Register: apply_register,
        Mark: apply_mark,
        Forget: apply_forget,
        RecordDisk: disks.apply_record,
    },
    queries={List: list_members, Get: get, ListRemoved: list_removed},
    answers=ANSWERS,
    events=(MemberAnnounced, MemberRegistered, MemberMarked, MemberRemoved),
    tallies={ENCRYPTION_REQUIRED: Tally(since=REQUIRED_ENCRYPTION_SINCE)},
    on_adopt=disks.on_adopt,
    check=check,
)
