"""The etcd queries. Each reads the current revision and its rows in one SELECT, so that they are consistent.

Some conditions are redundant on purpose: SQLite uses a partial index only if the statement repeats the
index's condition. A lookup by key also reads whole rows on its way, which is slow with large values, so the
size of a page is found by scanning its rows in order.
"""

from __future__ import annotations

import sqlite3
from contextlib import closing
from itertools import chain
from math import ceil

from raftos.errors import InvalidInput, TooLarge
from raftos.state.command import Command
from raftos.state.compat.messages import reworded
from raftos.state.domains.etcd.apply import out_of_reach, pair_of, past, selection
from raftos.state.domains.etcd.types import (
    COMPACTED,
    LARGE_RESPONSE,
    MAX_DELETED,
    MAX_ENDING,
    MAX_FOUND,
    MAX_PAGE_BYTES,
    MAX_RESPONSE_BYTES,
    MAX_TRIMS,
    NEWEST,
    PAIR_BYTES,
    Change,
    Changes,
    Ending,
    Expire,
    Found,
    Lease,
    Leases,
    ListLeases,
    Page,
    Pair,
    Range,
    ShowLease,
    Trim,
)

_NOW = (
    "SELECT (SELECT value FROM tallies WHERE name = 'etcd.revision') + 1 AS revision, "
    "(SELECT value FROM tallies WHERE name = 'etcd.compacted') AS compacted"
)
_BEFORE = (
    "old.key = page.key AND old.until = page.mod AND old.version > 0 "
    f"AND old.until < {NEWEST} AND old.mod < page.mod"
)
"""The SQL condition that joins a change to the previous version of its key."""
_CHANGES = f"""
    WITH now AS ({_NOW}), page AS (
        SELECT mod, sub, key, version, length(value) AS size FROM etcd_rows WHERE mod >= ?1
        ORDER BY mod, sub LIMIT ?2 + 1
    ), sums AS (
        SELECT mod, row_number() OVER so_far AS number, sum(size + CASE
            WHEN version > 0 THEN 0
            ELSE ifnull((SELECT length(old.value) FROM etcd_rows old WHERE {_BEFORE}), 0)
        END) OVER so_far AS size
        FROM page WINDOW so_far AS (ORDER BY mod, sub)
    ), last AS (SELECT min(mod) AS mod FROM sums WHERE number > ?2 OR size > {MAX_PAGE_BYTES})
    SELECT revision, compacted, last.mod,
        page.key, page.created, page.mod, page.version, page.value, page.lease,
        old.key, old.created, old.mod, old.version, old.value, old.lease
    FROM now JOIN last LEFT JOIN etcd_rows page ON page.mod >= ?1 AND page.mod <= ifnull(last.mod, revision)
    LEFT JOIN etcd_rows old ON {_BEFORE}
    ORDER BY page.mod, page.sub
"""  # noqa: S608 - constants, here and below
_LEASE = f"""
    WITH now AS ({_NOW})
    SELECT now.revision, max(machine.time_ms, ?2), ttl_ms, expires_ms, key FROM now JOIN machine ON 1
    LEFT JOIN etcd_leases ON etcd_leases.id = ?1
    LEFT JOIN etcd_rows ON lease = ?1 AND lease != 0 AND until = {NEWEST} ORDER BY key
"""  # noqa: S608
_LEASES = f"WITH now AS ({_NOW}) SELECT now.revision, id FROM now LEFT JOIN etcd_leases ON 1 ORDER BY id"  # noqa: S608


def find(db: sqlite3.Connection, query: Range) -> Found:
    """Read a range of keys, and check in the same SELECT whether the requested revision was compacted."""
    where, select, values = selection(query, revision=query.revision + 1 if query.revision else NEWEST)
    rows = db.execute(
        f"""
        WITH now AS ({_NOW})
        SELECT revision, compacted, (SELECT count(*) FROM etcd_rows WHERE {where}), found.*
        FROM now LEFT JOIN (SELECT * FROM ({select}) LIMIT ?) found ON 1
        """,  # noqa: S608
        (*values, *values, 0 if query.count_only else MAX_FOUND + 1),
    )
    pairs: list[Pair] = []
    size_bytes = 0
    with closing(rows):
        first = rows.fetchone()
        revision, compacted, count = first[:3]
        if rejected := out_of_reach(query.revision, revision, compacted):
            raise InvalidInput(rejected.message)
        for row in chain([first], rows) if first[3] is not None else ():
            if 0 < query.limit <= len(pairs) or (query.page_bytes and 0 < query.page_bytes <= size_bytes):
                return Found(revision, pairs, count, more=True)
            pairs.append(pair := pair_of(row[3:], bare=query.keys_only))
            size_bytes += PAIR_BYTES + len(pair.key) + len(pair.value)
            if size_bytes > MAX_RESPONSE_BYTES:
                raise TooLarge(LARGE_RESPONSE)
            if len(pairs) > MAX_FOUND:
                raise InvalidInput(
                    reworded(
                        "range_limit",
                        "{count} keys match, and a response holds at most {limit}; set a limit",
                        count=count,
                        limit=MAX_FOUND,
                    )
                )
    return Found(revision, pairs, count)


def changes(db: sqlite3.Connection, query: Changes) -> Page:
    found: list[Change] = []
    size_bytes = 0
    with closing(db.execute(_CHANGES, (query.since, query.limit))) as rows:
        first = rows.fetchone()
        revision, compacted, last = first[:3]
        if query.since < compacted:
            return Page([], revision, compacted)
        for row in chain([first], rows) if first[3] is not None else ():
            new, old = pair_of(row[3:9]), pair_of(row[9:]) if row[9] is not None else None
            # The statement's own limit leaves out keys, and the values that puts replaced.
            if size_bytes > 2 * MAX_PAGE_BYTES and new.mod > found[-1].pair.mod:
                return Page(found, found[-1].pair.mod)
            found.append(Change(new, old))
            size_bytes += len(new.key) + len(new.value) + (len(old.value) if old else 0)
    # A page of key changes that was cut short covers revisions up to its last change; a complete page covers
    # them up to the current revision.
    return Page(found, last or revision)


def show_lease(db: sqlite3.Connection, query: ShowLease) -> Lease:
    keys, size_bytes = [], 0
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


def list_leases(db: sqlite3.Connection, _query: ListLeases) -> Leases:
    rows = db.execute(_LEASES).fetchall()
    revision, _ = rows[0]
    return Leases([lease for _, lease in rows if lease is not None], revision)


def due(db: sqlite3.Connection, now_ms: int) -> list[Command]:
    """Return an `Expire` for each expired lease, and enough `Trim` commands to keep up with writes.

    Leases with the shortest TTL come first. A new leader postpones the expiry of long leases
    (`control/expiry.py`), so they could otherwise fill the bounded list and delay the short ones.
    """
    seen = db.execute(
        "SELECT id, expires_ms, ttl_ms FROM etcd_leases WHERE expires_ms <= ? "
        "ORDER BY ttl_ms, expires_ms, id LIMIT ?",
        (now_ms, MAX_ENDING),
    ).fetchall()
    found: list[Command] = [Expire((Ending(*row),)) for row in seen]
    [compacted] = db.execute("SELECT value FROM tallies WHERE name = ?", (COMPACTED,)).fetchone()
    rows = len(past(db, compacted, MAX_TRIMS * MAX_DELETED)) if compacted else 0
    return found + [Trim()] * ceil(rows / MAX_DELETED)
