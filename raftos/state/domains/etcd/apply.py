"""The apply functions of the etcd commands. Each validates everything, then writes rows of one revision.

Each row is one change of a key. `until` is the revision that superseded it, or NEWEST if it is current. A
deletion is a row with version 0. Only `Trim` removes rows, and only compacted ones.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Sequence
from contextlib import closing
from itertools import chain
from operator import eq, gt, lt, ne
from typing import Any

from raftos.levels import RESPONSE_LIMIT_SINCE
from raftos.state.command import Ok, Rejected, Result
from raftos.state.compat.messages import reworded
from raftos.state.domain import Context
from raftos.state.domains.etcd.types import (
    COMPACTED,
    IS_COMPACTED,
    IS_FUTURE,
    LARGE_RESPONSE,
    LEASE_TAKEN,
    LEASES,
    LEAST_TTL_S,
    MAX_DELETED,
    MAX_RESPONSE_BYTES,
    NEWEST,
    NO_KEY,
    NO_LEASE,
    PAIR_BYTES,
    REVISION,
    Compact,
    Compare,
    Done,
    Expire,
    Find,
    Found,
    Grant,
    Lease,
    Nested,
    Pair,
    Put,
    Reached,
    Remove,
    Removed,
    Renew,
    Revoke,
    Step,
    Taken,
    Trim,
    Txn,
    Wrote,
    holds,
)
from raftos.state.tally import ROW_BYTES, STATE_BYTES

Row = tuple[bytes, int, int, int, bytes, int]
"""The columns of one version of a key: key, created, mod, version, value, lease."""

SMALL_RESULT_BYTES = 16 * 1024

COLUMNS = "key, created, mod, version, value, lease"
CURRENT = f"until = {NEWEST} AND version > 0"
_ONE = f"SELECT {COLUMNS} FROM etcd_rows WHERE key = ? AND {CURRENT}"  # noqa: S608 - constants, here and below
_SUPERSEDE = f"UPDATE etcd_rows SET until = ? WHERE key = ? AND until = {NEWEST}"  # noqa: S608
_WRITE = f"INSERT INTO etcd_rows VALUES (?, ?, ?, ?, ?, ?, {NEWEST}, ?)"  # noqa: S608
_LEASE = "SELECT ttl_ms, expires_ms FROM etcd_leases WHERE id = ?"
_BOUND = f"""
    SELECT key FROM etcd_rows WHERE lease = ? AND lease != 0 AND until = {NEWEST}
    ORDER BY key LIMIT {MAX_DELETED + 1}
"""  # noqa: S608
_PAST = f"""
    SELECT mod, sub, length(key) + length(value) FROM etcd_rows WHERE until < {NEWEST} AND until <= ?1
    UNION ALL
    SELECT mod, sub, length(key) FROM etcd_rows WHERE version = 0 AND until = {NEWEST} AND mod < ?1
    LIMIT ?2
"""  # noqa: S608

_SIGNS = {"=": eq, ">": gt, "<": lt, "!=": ne}
_PLACES = {"created": 1, "mod": 2, "version": 3, "value": 4, "lease": 5}
_ORDERS = {"key": "key", "version": "version", "created": "created", "mod": "mod", "value": "value"}


def pair_of(row: Row, *, bare: bool = False) -> Pair:
    key, created, mod, version, value, lease = row
    return Pair(key, created, mod, version, b"" if bare else value, lease)


def within(key: bytes, range_end: bytes) -> tuple[str, tuple[bytes, ...]]:
    """Return the SQL condition for the keys of an etcd range, and its parameters."""
    if not range_end:
        return "key = ?", (key,)
    if range_end == b"\0":
        return "key >= ?", (key,)
    return "key >= ? AND key < ?", (key, range_end)


def selection(find: Any, *, revision: int) -> tuple[str, str, tuple[bytes, ...]]:
    """Build a range read: return its WHERE condition, its full SELECT, and their parameters.

    `find` is a `Find` or a `Range`. Without a sort order, etcd applies the limit in key order and then sorts.
    """
    where, values = within(find.key, find.range_end)
    then = find.revision
    where += (
        f" AND mod <= {then} AND until > {then} AND version > 0" if 0 < then < revision else f" AND {CURRENT}"
    )
    limits = (
        ("mod", ">=", find.min_mod), ("mod", "<=", find.max_mod),
        ("created", ">=", find.min_created), ("created", "<=", find.max_created),
    )  # fmt: skip
    bounds = "".join(f" AND {column} {sign} {value}" for column, sign, value in limits if value)
    select = f"SELECT {COLUMNS} FROM etcd_rows WHERE {where}{bounds}"  # noqa: S608 - numbers and constants
    # Fetch one extra row to learn whether there are more. NEWEST is SQLite's largest integer.
    limit = min(find.limit, NEWEST - 1) + 1 if find.limit else -1
    order = _ORDERS[find.sort_target]
    if find.sort_order == "descend":
        order += " DESC"
    if find.limit and order != "key" and find.sort_order == "none" and not bounds:
        select = f"SELECT * FROM ({select} ORDER BY key LIMIT {limit})"  # noqa: S608
    return where, f"{select} ORDER BY {order}, key LIMIT {limit}", values


def out_of_reach(requested: int, revision: int, compacted: int) -> Rejected | None:
    """Return a rejection if the `requested` revision is in the future or has been compacted."""
    if requested > revision:
        return Rejected("invalid", IS_FUTURE)
    return Rejected("invalid", IS_COMPACTED) if 0 < requested < compacted else None


class _Writer:
    """Performs the writes of one command, which all get the same etcd revision."""

    def __init__(self, db: sqlite3.Connection, context: Context) -> None:
        self.db = db
        self.context = context
        self.before = context.counts[REVISION] + 1
        self.rows = 0

    @property
    def revision(self) -> int:
        """The current etcd revision, which is a new one once this command has written anything."""
        return self.before + (self.rows > 0)

    def done(self) -> int:
        """Store the new etcd revision if anything was written, and return the current revision."""
        self.context.counts[REVISION] += self.rows > 0
        return self.revision

    def current(self, key: bytes) -> Row | None:
        row: Row | None = self.db.execute(_ONE, (key,)).fetchone()
        return row

    def _change(self, key: bytes, created: int, version: int, lease: int, value: bytes) -> None:
        mod = self.before + 1
        self.context.run(_SUPERSEDE, (mod, key))
        self.context.run(_WRITE, (mod, self.rows, key, created, version, lease, value))
        self.context.counts[STATE_BYTES] += ROW_BYTES + len(key) + len(value)
        self.rows += 1

    def delete(self, key: bytes) -> None:
        self._change(key, 0, 0, 0, b"")

    def put(self, step: Put) -> Wrote:
        old = self.current(step.key)
        value, lease = step.value, step.lease
        created, version = self.before + 1, 0
        if old:
            _, created, _, version, old_value, old_lease = old
            if step.keep_value:
                value = old_value
            if step.keep_lease:
                lease = old_lease
        self._change(step.key, created, version + 1, lease, value)
        return Wrote(self.revision, pair_of(old) if old and step.prev else None)

    def remove(self, step: Remove) -> Removed:
        where, values = within(step.key, step.range_end)
        columns = COLUMNS if step.prev else "key"
        rows = self.db.execute(
            f"SELECT {columns} FROM etcd_rows WHERE {where} AND {CURRENT} ORDER BY key",  # noqa: S608
            values,
        ).fetchall()
        for key, *_ in rows:
            self.delete(key)
        return Removed(self.revision, len(rows), [pair_of(row) for row in rows] if step.prev else [])

    def find(self, step: Find) -> Found:
        where, select, values = selection(step, revision=self.revision)
        [count] = self.db.execute(f"SELECT count(*) FROM etcd_rows WHERE {where}", values).fetchone()  # noqa: S608
        if step.count_only:
            return Found(self.revision, count=count)
        pairs = [pair_of(row, bare=step.keys_only) for row in self.db.execute(select, values)]
        more = 0 < step.limit < len(pairs)
        return Found(self.revision, pairs[: step.limit] if more else pairs, count, more)


# Functions that evaluate and apply etcd transactions


def _holds(db: sqlite3.Connection, compare: Compare) -> bool:
    """Whether a comparison holds for all keys of its range.

    A missing key has no value, and 0 for its version, revisions and lease.
    """
    where, values = within(compare.key, compare.range_end)
    place, sign = _PLACES[compare.target], _SIGNS[compare.sign]
    expected = compare.value if compare.target == "value" else compare.number
    select = f"SELECT {COLUMNS} FROM etcd_rows WHERE {where} AND {CURRENT}"  # noqa: S608
    with closing(db.execute(select, values)) as rows:
        first = rows.fetchone()
        if first is None and compare.target == "value":
            return False
        return all(
            sign(row[place], expected) for row in chain([first or (compare.key, 0, 0, 0, b"", 0)], rows)
        )


def _choose_branches(db: sqlite3.Connection, txn: Txn, place: int = 0) -> dict[int, bool]:
    """Return whether the comparisons succeed, for each branch that the transaction reaches."""
    branch = txn.branches[place]
    taken = {place: all(_holds(db, compare) for compare in branch.compare)}
    for step in _chosen_steps(txn, taken, place):
        if isinstance(step, Nested):
            taken |= _choose_branches(db, txn, step.branch)
    return taken


def _chosen_steps(txn: Txn, taken: dict[int, bool], place: int) -> Sequence[Step]:
    branch = txn.branches[place]
    return branch.success if taken[place] else branch.failure


def _check_steps(writer: _Writer, txn: Txn, steps: Sequence[Step]) -> Rejected | None:
    """Return the first rejection of the chosen steps, in etcd's order: keys and leases, then revisions."""
    for step in steps:
        if isinstance(step, Put):
            missing = [
                NO_KEY if (step.keep_value or step.keep_lease) and not writer.current(step.key) else "",
                NO_LEASE if step.lease and not _lease_exists(writer.db, step.lease) else "",
            ]
            if why := next(filter(None, missing[::-1] if txn.alone else missing), ""):
                return Rejected("not_found" if why == NO_LEASE else "invalid", why)
    compacted, delete_count = writer.context.counts[COMPACTED], 0
    for step in steps:
        if isinstance(step, Find) and (rejected := out_of_reach(step.revision, writer.before, compacted)):
            return rejected
        if isinstance(step, Remove):
            where, values = within(step.key, step.range_end)
            [count] = writer.db.execute(
                f"SELECT count(*) FROM etcd_rows WHERE {where} AND {CURRENT}",  # noqa: S608
                values,
            ).fetchone()
            delete_count += count
    if delete_count > MAX_DELETED:
        return Rejected(
            "limit_reached",
            reworded(
                "delete_limit",
                "the request would delete {count} keys, and the limit is {limit}; delete smaller ranges",
                count=delete_count,
                limit=MAX_DELETED,
            ),
        )
    return None


def _response_bytes(writer: _Writer, steps: Sequence[Step]) -> int:
    """An upper bound of the keys and values that these steps return, computed without loading them."""
    size_bytes = 0
    puts = [step for step in steps if isinstance(step, Put)]
    for step in steps:
        if isinstance(step, Find) and not step.count_only:
            find = step
        elif isinstance(step, Put | Remove) and step.prev:
            find = Find(step.key, step.range_end if isinstance(step, Remove) else b"")
        else:
            continue
        _, select, values = selection(find, revision=writer.before)
        sizes = f"total({PAIR_BYTES} + length(key) + {0 if find.keys_only else 'length(value)'})"
        size_bytes += int(writer.db.execute(f"SELECT {sizes} FROM ({select})", values).fetchone()[0])  # noqa: S608
        size_bytes += sum(
            len(put.key) + len(put.value) for put in puts if holds(find.key, find.range_end, put.key)
        )
        if size_bytes > MAX_RESPONSE_BYTES:
            break
    return size_bytes


def apply_txn(db: sqlite3.Connection, command: Txn, context: Context) -> Result:
    writer, taken = _Writer(db, context), _choose_branches(db, command)
    steps = [step for place in taken for step in _chosen_steps(command, taken, place)]
    if rejected := _check_steps(writer, command, steps):
        return rejected
    if context.level >= RESPONSE_LIMIT_SINCE:
        # An entry holds the commands of many clients, so small results never fail because of large ones.
        size_bytes = _response_bytes(writer, steps)
        if size_bytes > MAX_RESPONSE_BYTES:
            return Rejected("too_large", LARGE_RESPONSE)
        if size_bytes > max(SMALL_RESULT_BYTES, MAX_RESPONSE_BYTES - context.result_bytes):
            return Rejected("limit_reached", "etcdserver: too many large responses at a time; send it again")
        context.result_bytes += size_bytes
    outcomes: dict[int, Taken] = {}

    def take(place: int) -> None:
        done = outcomes[place] = Taken(place, taken[place], [])
        for step in _chosen_steps(command, taken, place):
            match step:
                case Put():
                    done.outcomes.append(writer.put(step))
                case Remove():
                    done.outcomes.append(writer.remove(step))
                case Find():
                    done.outcomes.append(writer.find(step))
                case Nested():
                    done.outcomes.append(step)
                    take(step.branch)

    take(0)
    return Ok(Done(writer.done(), list(outcomes.values())))


# Functions that grant, renew, revoke and expire etcd leases


def _lease_exists(db: sqlite3.Connection, lease: int) -> bool:
    """Whether the lease exists and is not in the process of being revoked."""
    row = db.execute(_LEASE, (lease,)).fetchone()
    if row is None:
        return False
    ttl_ms, _ = row
    return bool(ttl_ms > 0)


def apply_grant(db: sqlite3.Connection, command: Grant, context: Context) -> Result:
    if db.execute(_LEASE, (command.id,)).fetchone():
        return Rejected("conflict", LEASE_TAKEN)
    if context.counts[LEASES] >= context.most[LEASES]:
        return Rejected(
            "limit_reached",
            reworded(
                "lease_limit",
                "the limit of {count} leases is reached; revoke unused leases",
                count=context.counts[LEASES],
            ),
        )
    ttl_s = max(command.ttl_s, LEAST_TTL_S)
    expires_ms = context.time_ms + ttl_s * 1000
    context.run("INSERT INTO etcd_leases VALUES (?, ?, ?)", (command.id, ttl_s * 1000, expires_ms))
    context.counts[LEASES] += 1
    return Ok(Lease(command.id, ttl_s, context.counts[REVISION] + 1))


def apply_renew(db: sqlite3.Connection, command: Renew, context: Context) -> Result:
    row = db.execute(_LEASE, (command.id,)).fetchone()
    ttl_ms, _ = row or (0, 0)
    if ttl_ms:
        context.run(
            "UPDATE etcd_leases SET expires_ms = ? WHERE id = ?", (context.time_ms + ttl_ms, command.id)
        )
    return Ok(Lease(command.id, ttl_ms // 1000, context.counts[REVISION] + 1))


def _revoke_lease(writer: _Writer, lease: int) -> None:
    """Delete a lease and its keys, at most `MAX_DELETED` of them.

    If more keys remain, mark the lease as expired instead, so that later `Expire` commands delete them.
    """
    keys = writer.db.execute(_BOUND, (lease,)).fetchall()
    for [key] in keys[:MAX_DELETED]:
        writer.delete(key)
    if len(keys) > MAX_DELETED:
        writer.context.run("UPDATE etcd_leases SET ttl_ms = 0, expires_ms = 0 WHERE id = ?", (lease,))
        return
    writer.context.run("DELETE FROM etcd_leases WHERE id = ?", (lease,))
    writer.context.counts[LEASES] -= 1


def apply_revoke(db: sqlite3.Connection, command: Revoke, context: Context) -> Result:
    if not _lease_exists(db, command.id):
        return Rejected("not_found", NO_LEASE)
    writer = _Writer(db, context)
    _revoke_lease(writer, command.id)
    return Ok(Reached(writer.done()))


def apply_expire(db: sqlite3.Connection, command: Expire, context: Context) -> Result:
    writer = _Writer(db, context)
    for seen in command.leases:
        row = db.execute(_LEASE, (seen.id,)).fetchone()
        if row is None:
            continue
        _, expires_ms = row
        if expires_ms == seen.expires_ms <= context.time_ms and writer.rows == 0:
            # Revoke only one lease per command, because its keys may use up the command's row limit.
            _revoke_lease(writer, seen.id)
    return Ok(Reached(writer.done()))


# Compaction of old revisions


def apply_compact(_db: sqlite3.Connection, command: Compact, context: Context) -> Result:
    revision, compacted = context.counts[REVISION] + 1, context.counts[COMPACTED]
    if command.revision > revision:
        return Rejected("invalid", IS_FUTURE)
    if command.revision <= compacted:
        return Rejected("invalid", IS_COMPACTED)
    context.counts[COMPACTED] = command.revision
    return Ok(Reached(revision))


def past(db: sqlite3.Connection, compacted: int, limit: int = MAX_DELETED) -> list[tuple[int, int, int]]:
    """Return `(mod, sub, size in bytes)` of up to `limit` rows that compaction has made unreadable."""
    return db.execute(_PAST, (compacted, limit)).fetchall()


def apply_trim(db: sqlite3.Connection, _command: Trim, context: Context) -> Result:
    for mod, sub, size_bytes in past(db, context.counts[COMPACTED]):
        context.run("DELETE FROM etcd_rows WHERE mod = ? AND sub = ?", (mod, sub))
        context.counts[STATE_BYTES] -= ROW_BYTES + size_bytes
    return Ok(Reached(context.counts[REVISION] + 1))
