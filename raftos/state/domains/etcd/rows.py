"""Reads the rows of the etcd key space, for both queries and apply functions.

Each row is one change of a key. `until` is the revision that superseded it, or NEWEST if it is current. A
deletion is a row with version 0. From level 5, values are in their own table, so that rows are small enough
to count and to update in bulk.

Some conditions are redundant on purpose: SQLite uses a partial index only if the statement repeats the
index's condition.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Sequence
from contextlib import closing
from itertools import chain
from operator import eq, gt, lt, ne
from typing import NamedTuple

from raftos.levels import ETCD_VALUES_SINCE
from raftos.state.command import Rejected
from raftos.state.domains.etcd.types import (
    IS_COMPACTED,
    IS_FUTURE,
    NEWEST,
    Compare,
    Find,
    Nested,
    Pair,
    Range,
    Step,
    Txn,
)

CURRENT = f"until = {NEWEST} AND version > 0"
_SIGNS = {"=": eq, ">": gt, "<": lt, "!=": ne}


class Layout(NamedTuple):
    """The SQL that differs between feature levels."""

    value: str
    """A row's value."""
    size: str
    """The length of that value."""
    current: str
    """The table, with its best index of current keys."""


INLINE = Layout("value", "length(value)", "etcd_rows INDEXED BY etcd_current")
SEPARATE = Layout(
    "ifnull((SELECT content FROM etcd_values WHERE id = value_id), x'')",
    "ifnull((SELECT length(content) FROM etcd_values WHERE id = value_id), 0)",
    "etcd_rows INDEXED BY etcd_live",
)


def layout_of(level: int) -> Layout:
    """Return the SQL for etcd's rows at a feature level."""
    return SEPARATE if level >= ETCD_VALUES_SINCE else INLINE


def within(key: bytes, range_end: bytes) -> tuple[str, dict[str, bytes]]:
    """Return the SQL condition for the keys of an etcd range, and its parameters."""
    values = {"key": key, "end": range_end}
    if not range_end:
        return "key = :key", values
    return "key >= :key" if range_end == b"\0" else "key >= :key AND key < :end", values


class Selection(NamedTuple):
    """The statements of a range read."""

    count_keys: str
    select: str
    """Yields the fields of each `Pair` in order, with one more than the limit if there are more."""
    values: dict[str, bytes]


def selection(layout: Layout, find: Find | Range, revision: int, *, value: str = "") -> Selection:
    """Build a range read, where `revision` is the current one. `value` replaces the column of values.

    A past revision consists of the rows that are still current, and of those that were superseded since. Each
    kind has its own index.
    """
    keys, values = within(find.key, find.range_end)
    sources = [f"{layout.current} WHERE {keys} AND {CURRENT}"]
    if 0 < (then := find.revision) < revision:
        superseded = f"until > {then} AND until < {NEWEST} AND version > 0"
        sources.append(f"etcd_rows INDEXED BY etcd_past WHERE {keys} AND {superseded}")
        sources = [f"{source} AND mod <= {then}" for source in sources]
    limits = (
        ("mod", ">=", find.min_mod), ("mod", "<=", find.max_mod),
        ("created", ">=", find.min_created), ("created", "<=", find.max_created),
    )  # fmt: skip
    bounds = "".join(f" AND {column} {sign} {number}" for column, sign, number in limits if number)
    if find.sort_target == "value":
        value = layout.value
    columns = f"key, created, mod, version, {value or layout.value} AS value, lease"
    select = " UNION ALL ".join(f"SELECT {columns} FROM {source}{bounds}" for source in sources)  # noqa: S608 - numbers and constants
    limit = min(find.limit, NEWEST - 1) + 1 if find.limit else -1  # NEWEST is SQLite's largest integer.
    order = find.sort_target + (" DESC" if find.sort_order == "descend" else "")
    if find.sort_target != "key":
        order += ", key"
        # Without a sort order, etcd applies the limit in key order and then sorts.
        if find.limit and find.sort_order == "none" and not bounds:
            select = f"SELECT * FROM ({select} ORDER BY key LIMIT {limit})"  # noqa: S608
    counts = " + ".join(f"(SELECT count(*) FROM {source})" for source in sources)  # noqa: S608
    return Selection(f"SELECT {counts}", f"{select} ORDER BY {order} LIMIT {limit}", values)


def selected_pairs(layout: Layout, find: Find | Range, revision: int) -> Selection:
    """Build a range read, which loads no values if only keys are requested."""
    return selection(layout, find, revision, value="x''" if find.keys_only else "")


def pair_of(row: tuple[bytes, int, int, int, bytes, int], *, bare: bool = False) -> Pair:
    """Convert a row to a key-value pair; with `bare`, without its value."""
    key, created, mod, version, value, lease = row
    return Pair(key=key, created=created, mod=mod, version=version, value=b"" if bare else value, lease=lease)


def out_of_reach(requested: int, revision: int, compacted: int) -> Rejected | None:
    """Return a rejection if the `requested` revision is in the future or has been compacted."""
    if requested > revision:
        return Rejected("invalid", IS_FUTURE)
    return Rejected("invalid", IS_COMPACTED) if 0 < requested < compacted else None


def _is_true(db: sqlite3.Connection, layout: Layout, compare: Compare) -> bool:
    """Whether a comparison holds for all keys of its range.

    A missing key has no value, and 0 for its version, revisions and lease.
    """
    keys, values = within(compare.key, compare.range_end)
    is_value = compare.target == "value"
    sign = _SIGNS[compare.sign]
    column, expected = (layout.value, compare.value) if is_value else (compare.target, compare.number)
    select = f"SELECT {column} FROM {layout.current} WHERE {keys} AND {CURRENT}"  # noqa: S608
    with closing(db.execute(select, values)) as rows:
        first = rows.fetchone()
        if first is None and is_value:
            return False
        return all(sign(actual, expected) for [actual] in chain([first or (0,)], rows))


def choose_branches(db: sqlite3.Connection, layout: Layout, txn: Txn, place: int = 0) -> dict[int, bool]:
    """Return whether the comparisons succeed, for each branch that the transaction reaches."""
    branch = txn.branches[place]
    taken = {place: all(_is_true(db, layout, compare) for compare in branch.compare)}
    for step in chosen_steps(txn, taken, place):
        if isinstance(step, Nested):
            taken |= choose_branches(db, layout, txn, step.branch)
    return taken


def chosen_steps(txn: Txn, taken: dict[int, bool], place: int) -> Sequence[Step]:
    """Return the success or the failure steps of the branch at `place`, as its comparisons have decided."""
    branch = txn.branches[place]
    return branch.success if taken[place] else branch.failure
