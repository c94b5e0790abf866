"""Finds the subfolders of a deleted folder that have a longer retention, and what expires around them."""

from __future__ import annotations

import sqlite3
from typing import NamedTuple

# Few folders have a retention of their own, and a deleted tree can have any size, so this searches upwards.
_LONGER = """
WITH RECURSIVE above (folder, keep_ms, id, path) AS (
    SELECT id, keep_ms, id, '' FROM file_folders WHERE keep_ms > 0 AND keep_ms > ?2 AND files > 0
    UNION ALL SELECT folder, keep_ms, parent, parent || ' ' || path
        FROM above CROSS JOIN file_entries USING (id)
)
SELECT folder, keep_ms, path FROM above WHERE id = ?1 AND folder <> ?1 ORDER BY folder
"""
_ENTRIES = "SELECT name, id FROM file_entries WHERE parent = ? AND name > ? ORDER BY name LIMIT 1"


class Subfolder(NamedTuple):
    number: int
    keep_ms: int
    ancestors: tuple[int, ...]
    """From the deleted folder down."""


class Expired(NamedTuple):
    """Entries of one folder."""

    ancestors: tuple[int, ...]
    entries: list[tuple[str, int]]


def retained_subfolders(db: sqlite3.Connection, top: int, age_ms: int) -> list[Subfolder]:
    """The topmost folders under `top` that have files, and retain them for longer than `age_ms`."""
    found = [
        Subfolder(number, keep_ms, tuple(map(int, path.split())))
        for number, keep_ms, path in db.execute(_LONGER, (top, age_ms))
    ]
    numbers = {each.number for each in found}
    return [each for each in found if numbers.isdisjoint(each.ancestors)]


def expired_around(db: sqlite3.Connection, retained: list[Subfolder], limit: int) -> Expired | None:
    """Up to `limit` entries that are beside the retained subfolders or their ancestors."""
    staying = {number for each in retained for number in (*each.ancestors, each.number)}
    chains = {each.ancestors[: depth + 1] for each in retained for depth in range(len(each.ancestors))}
    for chain in sorted(chains):
        entries: list[tuple[str, int]] = []
        name = ""
        while len(entries) < limit and (row := db.execute(_ENTRIES, (chain[-1], name)).fetchone()):
            name, number = row
            if number not in staying:
                entries.append(row)
        if entries:
            return Expired(chain, entries)
    return None
