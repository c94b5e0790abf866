"""The etcd queries. Each reads the current revision and its rows from one snapshot."""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from enum import IntEnum
from itertools import chain
from math import ceil
from typing import NamedTuple

from msgspec.structs import replace

from raftos.errors import InvalidInput, TooLarge
from raftos.state.command import Command
from raftos.state.compat.messages import reworded
from raftos.state.domains.etcd.apply import past
from raftos.state.domains.etcd.rows import (
    Layout,
    choose_branches,
    chosen_steps,
    layout_of,
    out_of_reach,
    pair_of,
    selected_pairs,
)
from raftos.state.domains.etcd.types import (
    IS_COMPACTED,
    LARGE_RESPONSE,
    MAX_DELETED,
    MAX_ENDING_PER_ROUND,
    MAX_FOUND,
    MAX_PAGE,
    MAX_PAGE_BYTES,
    MAX_RESPONSE_BYTES,
    MAX_REVISION_BYTES,
    MAX_TRIMS,
    NEWEST,
    PAIR_BYTES,
    Change,
    Changes,
    Done,
    Ending,
    Expire,
    Find,
    Found,
    Lease,
    Leases,
    ListLeases,
    Nested,
    Page,
    Pair,
    Range,
    ShowLease,
    Taken,
    Trim,
    Txn,
)
from raftos.state.tally import CLUSTER_LEVEL

_NOW = (
    "SELECT (SELECT value FROM tallies WHERE name = 'etcd.revision') + 1 AS revision, "
    "(SELECT value FROM tallies WHERE name = 'etcd.compacted') AS compacted"
)
_POSITION = f"{_NOW}, (SELECT value FROM tallies WHERE name = '{CLUSTER_LEVEL}')"  # noqa: S608 - constants, here and below
_CHANGES = "SELECT key, created, mod, version, lease, sub FROM etcd_rows WHERE mod >= ? ORDER BY mod, sub"
_VALUE = "SELECT {value} FROM etcd_rows WHERE mod = ? AND sub = ?"
_VALUE_OF_PAIR = "SELECT {value} FROM etcd_rows WHERE mod = ? AND key = ? AND version = ? ORDER BY sub DESC"
_PREVIOUS = f"""
    SELECT key, created, mod, version, {{value}}, lease FROM etcd_rows INDEXED BY etcd_past
    WHERE until = ?1 AND key = ?2 AND until < {NEWEST} AND mod < ?1 AND version > 0
"""  # noqa: S608
_LEASE = f"""
    WITH now AS ({_NOW})
    SELECT now.revision, max(machine.time_ms, ?2), ttl_ms, expires_ms, key FROM now JOIN machine ON 1
    LEFT JOIN etcd_leases ON etcd_leases.id = ?1
    LEFT JOIN etcd_rows ON lease = ?1 AND lease != 0 AND until = {NEWEST} ORDER BY key
"""  # noqa: S608
_NEXT_LEASED = f"""
    SELECT key FROM etcd_rows INDEXED BY etcd_bound WHERE lease = ?1 AND lease != 0 AND until = {NEWEST}
    AND key >= ?2 ORDER BY key LIMIT (SELECT count(*) FROM etcd_leases WHERE id = ?1 AND ttl_ms > 0)
"""  # noqa: S608
_LEASES = f"""
WITH now AS ({_NOW}) SELECT now.revision, id FROM now LEFT JOIN etcd_leases ON 1 ORDER BY expires_ms, id
"""  # noqa: S608 - constants only


MAX_SCANNED = 5_000
"""A page of changes ends after the revision in which this many were passed, even if none was wanted."""


class _Position(NamedTuple):
    revision: int
    compacted: int
    layout: Layout


@contextmanager
def _snapshot(db: sqlite3.Connection) -> Iterator[_Position]:
    """Run the enclosed statements in one read transaction."""
    if begins := not db.in_transaction:
        db.execute("BEGIN")
    try:
        revision, compacted, level = db.execute(_POSITION).fetchone()
        yield _Position(revision, compacted, layout_of(level))
    finally:
        if begins:
            db.rollback()


def find(db: sqlite3.Connection, query: Range) -> Found:
    """Read a range of keys as of a revision. Raises InvalidInput, TooLarge."""
    with _snapshot(db) as position:
        return _find(db, position, query, query.page_bytes or 0, MAX_RESPONSE_BYTES)[0]


def _find(
    db: sqlite3.Connection, position: _Position, query: Find | Range, page_bytes: int, max_bytes: int
) -> tuple[Found, int]:
    """Return the result of a range read, and its size."""
    revision, compacted, layout = position
    if rejected := out_of_reach(query.revision, revision, compacted):
        raise InvalidInput(rejected.message)
    count_keys, select, values = selected_pairs(layout, query, revision)
    [count] = db.execute(count_keys, values).fetchone()
    if query.count_only or not count:
        return Found(revision, count=count), 0
    pairs: list[Pair] = []
    size_bytes = 0
    with closing(db.execute(select, values)) as rows:
        for row in rows:
            if 0 < query.limit <= len(pairs) or 0 < page_bytes <= size_bytes:
                return Found(revision, pairs, count, more=True), size_bytes
            pair = pair_of(row, bare=query.keys_only)
            pairs.append(pair)
            size_bytes += PAIR_BYTES + len(pair.key) + len(pair.value)
            if size_bytes > max_bytes:
                raise TooLarge(LARGE_RESPONSE)
            if len(pairs) > MAX_FOUND and isinstance(query, Range):
                raise InvalidInput(
                    reworded(
                        "range_limit",
                        "{count} keys match, and a response holds at most {limit}; set a limit",
                        count=count,
                        limit=MAX_FOUND,
                    )
                )
    return Found(revision, pairs, count), size_bytes


def with_values(db: sqlite3.Connection, pairs: Sequence[Pair], page_bytes: int) -> list[Pair]:
    """Return a page of `pairs` with their values. Raises InvalidInput if one has been compacted."""
    page: list[Pair] = []
    with _snapshot(db) as position:
        select = _VALUE_OF_PAIR.format(value=position.layout.value)
        for pair in pairs:
            if (row := db.execute(select, (pair.mod, pair.key, pair.version)).fetchone()) is None:
                raise InvalidInput(IS_COMPACTED)
            page.append(replace(pair, value=row[0]))
            if (page_bytes := page_bytes - PAIR_BYTES - len(pair.key) - len(row[0])) <= 0:
                break
    return page


def read_transaction(db: sqlite3.Connection, txn: Txn) -> Done:
    """Answer a transaction that has no put or delete, as its command would."""
    with _snapshot(db) as position:
        taken = choose_branches(db, position.layout, txn)
        left_bytes = MAX_RESPONSE_BYTES
        branches = [Taken(place, succeeded, []) for place, succeeded in taken.items()]
        for branch in branches:
            for step in chosen_steps(txn, taken, branch.branch):
                assert isinstance(step, Find | Nested)
                found, size_bytes = (
                    _find(db, position, step, 0, left_bytes) if isinstance(step, Find) else (step, 0)
                )
                branch.outcomes.append(found)
                left_bytes -= size_bytes
        return Done(position.revision, branches)


class Wanted(IntEnum):
    """How much of a key's change to load."""

    NOTHING = 0
    CHANGE = 1
    WITH_PREVIOUS = 2


def changes(db: sqlite3.Connection, query: Changes) -> Page:
    """Return a page of all changes from a revision on, each with the key's previous pair."""
    return wanted_changes(db, query.since, lambda _key: Wanted.WITH_PREVIOUS, limit=query.limit)


def wanted_changes(
    db: sqlite3.Connection,
    since: int,
    wanted: Callable[[bytes], Wanted],
    *,
    limit: int = MAX_PAGE,
    max_bytes: int = MAX_REVISION_BYTES,
    max_changes: int = NEWEST,
) -> Page:
    """Return about `limit` changes from the revision `since`, whole revisions at a time.

    Raises TooLarge if finishing a revision would exceed `max_bytes` or `max_changes`.
    """
    found: list[Change] = []
    last = 0
    new_bytes = 0
    old_bytes = 0
    with _snapshot(db) as (revision, compacted, layout), closing(db.execute(_CHANGES, (since,))) as rows:
        if since < compacted:
            return Page([], revision, compacted)
        value_of = _VALUE.format(value=layout.value)
        previous_of = _PREVIOUS.format(value=layout.value)
        for scanned, (key, created, mod, version, lease, sub) in enumerate(rows):
            is_full = new_bytes > MAX_PAGE_BYTES or new_bytes + old_bytes > 2 * MAX_PAGE_BYTES
            if mod != last and (is_full or len(found) > limit or scanned > MAX_SCANNED):
                return Page(found, last)
            last = mod
            if not (how_much := wanted(key)):
                continue
            [value] = db.execute(value_of, (mod, sub)).fetchone() if version else [b""]
            row = db.execute(previous_of, (mod, key)).fetchone() if how_much is Wanted.WITH_PREVIOUS else None
            old = pair_of(row) if row else None
            found.append(
                Change(
                    Pair(key=key, created=created, mod=mod, version=version, value=value, lease=lease), old
                )
            )
            new_bytes += len(key) + len(value)
            old_bytes += len(old.value) if old else 0
            if new_bytes + old_bytes > max_bytes or len(found) > max_changes:
                if found[0].pair.mod < mod:
                    return Page([each for each in found if each.pair.mod < mod], mod - 1)
                raise TooLarge(f"etcdserver: the changes of revision {mod} exceed {max_bytes >> 20} MiB")
    return Page(found, revision)


def show_lease(db: sqlite3.Connection, query: ShowLease) -> Lease:
    """Return a lease with its remaining TTL and its keys. A missing lease has a TTL of -1."""
    keys = []
    size_bytes = 0
    with closing(db.execute(_LEASE, (query.id, query.now_ms))) as rows:
        first = rows.fetchone()
        revision, now_ms, ttl_ms, expires_ms, first_key = first
        if not ttl_ms:
            return Lease(query.id, -1, revision)
        for *_, key in chain([first], rows) if first_key is not None else ():
            keys.append(key)
            if (size_bytes := size_bytes + len(key)) > MAX_RESPONSE_BYTES:
                raise TooLarge(f"etcdserver: the lease's keys exceed {MAX_RESPONSE_BYTES >> 20} MiB")
    return Lease(query.id, max(0, expires_ms - now_ms) // 1000, revision, ttl_ms // 1000, keys)


def next_leased_key(db: sqlite3.Connection, lease: int, start: bytes) -> bytes | None:
    """Return the first key of a lease that is not below `start`. A lease that is being revoked has none."""
    row = db.execute(_NEXT_LEASED, (lease, start)).fetchone()
    return row[0] if row else None


def list_leases(db: sqlite3.Connection, _query: ListLeases) -> Leases:
    rows = db.execute(_LEASES).fetchall()
    revision, _ = rows[0]
    return Leases([lease for _, lease in rows if lease is not None], revision)


def expired_leases(db: sqlite3.Connection, now_ms: int, leading_ms: int) -> list[Command]:
    """Return an `Expire` for each expired lease, in the order of their deadlines.

    No lease can be renewed without a leader, so one expires only after this leader has led for its TTL.
    """
    seen = db.execute(
        "SELECT id, expires_ms, ttl_ms FROM etcd_leases WHERE expires_ms <= ? AND ttl_ms <= ? "
        "ORDER BY expires_ms, id LIMIT ?",
        (now_ms, leading_ms, MAX_ENDING_PER_ROUND),
    )
    return [Expire((Ending(*row),)) for row in seen]


def due(db: sqlite3.Connection, _now_ms: int) -> list[Command]:
    """Return enough `Trim` commands to keep up with writes."""
    with _snapshot(db) as (_, compacted, layout):
        rows = (
            len(past(db, layout._replace(size="0"), compacted, MAX_TRIMS * MAX_DELETED)) if compacted else 0
        )
    return [Trim()] * ceil(rows / MAX_DELETED)
