"""The apply functions of the etcd commands. Each validates everything, then writes rows of one revision.

`rows.py` describes the rows. Only `Trim` removes rows, and only compacted ones.

A delete of more than `MAX_DELETED` keys is a **bulk delete**. Those of one log entry share
`MAX_BULK_DELETED`, which bounds how long later writes wait. Large ranges are applied on a thread.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Mapping, Sequence

from raftos.levels import ETCD_VALUES_SINCE, RESPONSE_LIMIT_SINCE
from raftos.state.command import Ok, Rejected, Result
from raftos.state.compat.messages import reworded
from raftos.state.domain import MAX_LOOP_ROWS, Context
from raftos.state.domains.etcd.rows import (
    CURRENT,
    INLINE,
    Layout,
    choose_branches,
    chosen_steps,
    layout_of,
    out_of_reach,
    pair_of,
    selected_pairs,
    selection,
    within,
)
from raftos.state.domains.etcd.types import (
    BUSY,
    COMPACTED,
    IS_COMPACTED,
    IS_FUTURE,
    LARGE_RESPONSE,
    LEASE_TAKEN,
    LEASES,
    MAX_BULK_DELETED,
    MAX_DELETED,
    MAX_RESPONSE_BYTES,
    MIN_TTL_S,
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

SMALL_RESULT_BYTES = 16 * 1024
COUNTED_PER_ROW = 10
"""This many keys that a range counts, but does not return, weigh as much as one changed row."""
RESULT_BYTES_PER_ROW = 2_048
"""Returning this much takes about as long as changing a row."""

_RANGED = (Compare, Find, Remove)
_SUPERSEDE = f"UPDATE etcd_rows SET until = ? WHERE key = ? AND until = {NEWEST}"  # noqa: S608 - constants, here and below
_LINEAGE = f"SELECT created, version FROM etcd_rows WHERE key = ? AND {CURRENT}"  # noqa: S608
_INSERT = "INSERT INTO etcd_rows (mod, sub, key, created, version, lease, until, value"
_WRITE = f"{_INSERT}) VALUES (?, ?, ?, ?, ?, ?, {NEWEST}, ?)"
_WRITE_SEPARATE = f"{_INSERT}, value_id) VALUES (?, ?, ?, ?, ?, ?, {NEWEST}, x'', ?)"
_WRITE_DELETIONS = f"""
    {_INSERT}) SELECT ?1, row_number() OVER (ORDER BY key) - 1, key, 0, 0, 0, {NEWEST}, x''
    FROM etcd_rows INDEXED BY etcd_past WHERE until = ?1 AND until < {NEWEST}
"""  # noqa: S608
_LEASE = "SELECT ttl_ms, expires_ms FROM etcd_leases WHERE id = ?"
_LEASED = f"etcd_rows WHERE lease = :lease AND lease != 0 AND until = {NEWEST}"
_BOUND = f"SELECT key FROM {_LEASED} ORDER BY key LIMIT :limit"  # noqa: S608
# SQLite ends an index search at the first upper bound that it is given.
_PAST = f"""
    SELECT mod, sub, length(key) + {{size}} FROM etcd_rows WHERE until <= ?1 AND until < {NEWEST}
    UNION ALL
    SELECT mod, sub, length(key) FROM etcd_rows WHERE version = 0 AND until = {NEWEST} AND mod < ?1
    LIMIT ?2
"""  # noqa: S608
_TRIM_VALUE = "DELETE FROM etcd_values WHERE id = (SELECT value_id FROM etcd_rows WHERE mod = ? AND sub = ?)"


class _Writer:
    """Performs the writes of one command, which all get the same etcd revision."""

    def __init__(self, db: sqlite3.Connection, context: Context) -> None:
        self.db = db
        self.context = context
        self.layout = layout_of(context.level)
        self.before = context.counts[REVISION] + 1
        self.rows = 0

    @property
    def revision(self) -> int:
        """The current etcd revision, which is a new one once this command has written anything."""
        return self.before + (self.rows > 0)

    def done(self) -> int:
        """Store the new etcd revision if anything was written, and return the current revision."""
        self.context.counts[REVISION] += self.rows > 0
        if self.rows > MAX_DELETED and self.context.level >= ETCD_VALUES_SINCE:
            self.context.bulk_deleted += self.rows
        return self.revision

    @property
    def delete_limit(self) -> int:
        """How many keys this command may delete."""
        if self.context.level < ETCD_VALUES_SINCE:
            return MAX_DELETED
        return max(MAX_DELETED, MAX_BULK_DELETED - self.context.bulk_deleted)

    def count_keys(self, rows: str, values: Mapping[str, object], max_read: int | None = None) -> None:
        """Count the rows of `TABLE WHERE CONDITION` against the event loop's limit, before reading them."""
        per_row = 1 if max_read is None else COUNTED_PER_ROW
        select = f"SELECT count(*) FROM (SELECT 1 FROM {rows} LIMIT {per_row * (MAX_LOOP_ROWS + 1)})"  # noqa: S608
        [count] = self.db.execute(select, values).fetchone()
        self.context.count_rows(max(count // per_row, min(count, max_read or 0)))

    def count_ranges(self, parts: Sequence[Compare | Step]) -> None:
        """Count the keys that these comparisons or steps will read against the event loop's limit."""
        for part in parts:
            if isinstance(part, _RANGED) and part.range_end:
                where, values = within(part.key, part.range_end)
                self.count_keys(f"{self.layout.current} WHERE {where} AND {CURRENT}", values, _max_read(part))
            if isinstance(part, Find) and part.revision > 0:
                self.count_keys(f"etcd_rows WHERE until > :at AND until < {NEWEST}", {"at": part.revision})

    def current(self, key: bytes, *, with_value: bool = False) -> Pair | None:
        """Return a key's current pair, or None if the key does not exist."""
        value = self.layout.value if with_value else "x''"
        row = self.db.execute(
            f"SELECT key, created, mod, version, {value}, lease FROM etcd_rows WHERE key = ? AND {CURRENT}",  # noqa: S608
            (key,),
        ).fetchone()
        return pair_of(row) if row else None

    def delete(self, keys: Sequence[bytes], rows: str, values: Mapping[str, object]) -> None:
        """Delete sorted keys. `rows` is `TABLE WHERE CONDITION` for their current rows."""
        self.context.expect_rows(2 * len(keys))
        mod = self.before + 1
        table, _, where = rows.partition(" WHERE ")
        self.context.run(f"UPDATE {table} SET until = {mod} WHERE {where}", values)  # noqa: S608
        if self.rows or len(keys) <= MAX_DELETED:
            self.db.executemany(
                _WRITE, [(mod, sub, key, 0, 0, 0, b"") for sub, key in enumerate(keys, self.rows)]
            )
        else:  # A third of the time, but only right if this revision has superseded nothing else.
            self.context.run(_WRITE_DELETIONS, (mod,))
        self.context.counts[STATE_BYTES] += ROW_BYTES * len(keys) + sum(map(len, keys))
        self.rows += len(keys)

    def put(self, step: Put) -> Wrote:
        needs_old = step.prev or step.keep_value or step.keep_lease
        old = self.current(step.key, with_value=step.prev or step.keep_value) if needs_old else None
        value = old.value if old and step.keep_value else step.value
        lease = old.lease if old and step.keep_lease else step.lease
        mod = self.before + 1
        run = self.context.run
        created, version = self.db.execute(_LINEAGE, (step.key,)).fetchone() or (mod, 0)
        row = (mod, self.rows, step.key, created, version + 1, lease)
        run(_SUPERSEDE, (mod, step.key))
        if self.layout is INLINE or not value:
            run(_WRITE, (*row, value))
        else:
            value_id = run("INSERT INTO etcd_values (content) VALUES (?)", (value,)).lastrowid
            run(_WRITE_SEPARATE, (*row, value_id))
        self.context.counts[STATE_BYTES] += ROW_BYTES + len(step.key) + len(value)
        self.rows += 1
        return Wrote(self.revision, old if step.prev else None)

    def remove(self, step: Remove) -> Removed:
        prev = self.find(Find(step.key, step.range_end)).pairs if step.prev else []
        where, values = within(step.key, step.range_end)
        rows = f"{self.layout.current} WHERE {where} AND {CURRENT}"
        keys = [key for [key] in self.db.execute(f"SELECT key FROM {rows} ORDER BY key", values)]  # noqa: S608
        self.delete(keys, rows, values)
        return Removed(self.revision, len(keys), prev)

    def find(self, step: Find) -> Found:
        count_keys, select, values = selected_pairs(self.layout, step, self.revision)
        [count] = self.db.execute(count_keys, values).fetchone()
        if step.count_only:
            return Found(self.revision, count=count)
        pairs = [pair_of(row, bare=step.keys_only) for row in self.db.execute(select, values)]
        more = 0 < step.limit < len(pairs)
        return Found(self.revision, pairs[: step.limit] if more else pairs, count, more)


# Functions that evaluate and apply etcd transactions


def _max_read(part: Compare | Step) -> int | None:
    """Return how many keys of its range an operation reads, if it only counts the others; else None."""
    if not isinstance(part, Find) or part.sort_target != "key":
        return None
    if part.count_only:
        return 0
    return part.limit if part.limit > 0 else None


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
    compacted = writer.context.counts[COMPACTED]
    delete_count = 0
    for step in steps:
        if isinstance(step, Find) and (rejected := out_of_reach(step.revision, writer.before, compacted)):
            return rejected
        if isinstance(step, Remove):
            deleted = selection(writer.layout, Find(step.key, step.range_end), writer.before)
            delete_count += writer.db.execute(deleted.count_keys, deleted.values).fetchone()[0]
    limit = MAX_BULK_DELETED if writer.context.level >= ETCD_VALUES_SINCE else MAX_DELETED
    if delete_count > limit:
        return Rejected(
            "limit_reached",
            reworded(
                "delete_limit",
                "the request would delete {count} keys, and the limit is {limit}; delete smaller ranges",
                count=delete_count,
                limit=limit,
            ),
        )
    if delete_count > writer.delete_limit:
        return Rejected("limit_reached", BUSY)
    return None


def _response_bytes(writer: _Writer, steps: Sequence[Step]) -> int:
    """Return an upper bound of the keys and values that these steps return, computed without loading them."""
    size_bytes = 0
    puts = [step for step in steps if isinstance(step, Put)]
    for step in steps:
        if isinstance(step, Find) and not step.count_only:
            find = step
        elif isinstance(step, Put | Remove) and step.prev:
            find = Find(step.key, step.range_end if isinstance(step, Remove) else b"")
        else:
            continue
        # Sorting by value needs the values themselves; otherwise their lengths suffice.
        size = "0" if find.keys_only else "length(value)" if find.sort_target == "value" else "value"
        _, select, values = selection(writer.layout, find, writer.before, value=writer.layout.size)
        total = f"SELECT total({PAIR_BYTES} + length(key) + {size}) FROM ({select})"  # noqa: S608
        size_bytes += int(writer.db.execute(total, values).fetchone()[0])
        size_bytes += sum(
            len(put.key) + len(put.value) for put in puts if holds(find.key, find.range_end, put.key)
        )
        if size_bytes > MAX_RESPONSE_BYTES:
            break
    return size_bytes


def apply_txn(db: sqlite3.Connection, command: Txn, context: Context) -> Result:
    writer = _Writer(db, context)
    put = command.plain_put
    if put is not None:  # Nothing can reject it, and it returns no keys.
        wrote = writer.put(put)
        return Ok(Done(writer.done(), [Taken(0, succeeded=True, outcomes=[wrote])]))
    return _run_branches(db, writer, command, context)


def _run_branches(db: sqlite3.Connection, writer: _Writer, command: Txn, context: Context) -> Result:
    for branch in command.branches:
        writer.count_ranges(branch.compare)
    taken = choose_branches(db, writer.layout, command)
    steps = [step for place in taken for step in chosen_steps(command, taken, place)]
    writer.count_ranges(steps)
    if rejected := _check_steps(writer, command, steps):
        return rejected
    if context.level >= RESPONSE_LIMIT_SINCE:
        # An entry holds the commands of many clients, so small results never fail because of large ones.
        size_bytes = _response_bytes(writer, steps)
        if size_bytes > MAX_RESPONSE_BYTES:
            return Rejected("too_large", LARGE_RESPONSE)
        if size_bytes > max(SMALL_RESULT_BYTES, MAX_RESPONSE_BYTES - context.result_bytes):
            return Rejected("limit_reached", BUSY)
        context.result_bytes += size_bytes
        context.count_rows(size_bytes // RESULT_BYTES_PER_ROW)
    outcomes: dict[int, Taken] = {}

    def take(place: int) -> None:
        done = outcomes[place] = Taken(place, taken[place], [])
        for step in chosen_steps(command, taken, place):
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
    ttl_s = max(command.ttl_s, MIN_TTL_S)
    expires_ms = context.time_ms + ttl_s * 1000
    context.run(
        "INSERT INTO etcd_leases (id, ttl_ms, expires_ms) VALUES (?, ?, ?)",
        (command.id, ttl_s * 1000, expires_ms),
    )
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
    """Delete a lease and its keys, as many as one command may.

    If keys remain, mark the lease as expired instead, so that later `Expire` commands delete them.
    """
    writer.count_keys(_LEASED, {"lease": lease})
    limit = writer.delete_limit
    keys = [key for [key] in writer.db.execute(_BOUND, {"lease": lease, "limit": limit + 1})]
    # After another bulk delete, a later entry may be able to delete all of them in one revision.
    if keys and (len(keys) <= limit or not writer.context.bulk_deleted):
        writer.delete(keys[:limit], f"{_LEASED} AND key <= :last", {"lease": lease, "last": keys[:limit][-1]})
    if len(keys) > limit:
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
    revision = context.counts[REVISION] + 1
    compacted = context.counts[COMPACTED]
    if command.revision > revision:
        return Rejected("invalid", IS_FUTURE)
    if command.revision <= compacted:
        return Rejected("invalid", IS_COMPACTED)
    context.counts[COMPACTED] = command.revision
    return Ok(Reached(revision))


def past(db: sqlite3.Connection, layout: Layout, compacted: int, limit: int) -> list[tuple[int, int, int]]:
    """Return `(mod, sub, size in bytes)` of up to `limit` rows that compaction has made unreadable."""
    return db.execute(_PAST.format(size=layout.size), (compacted, limit)).fetchall()


def apply_trim(db: sqlite3.Connection, _command: Trim, context: Context) -> Result:
    """Delete a batch of the rows that compaction has made unreadable."""
    layout = layout_of(context.level)
    for mod, sub, size_bytes in past(db, layout, context.counts[COMPACTED], MAX_DELETED):
        if layout is not INLINE:
            context.run(_TRIM_VALUE, (mod, sub))
        context.run("DELETE FROM etcd_rows WHERE mod = ? AND sub = ?", (mod, sub))
        context.counts[STATE_BYTES] -= ROW_BYTES + size_bytes
    return Ok(Reached(context.counts[REVISION] + 1))
