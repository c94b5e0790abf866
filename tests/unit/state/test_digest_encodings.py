"""Each level's digest is fixed, because members of different versions compare it."""

import random
import sqlite3
from contextlib import closing

import pytest

from raftos import levels
from raftos.state import digest, migrations, tally
from raftos.state.restorability import BASE_SCHEMA

ROWS = [
    ("", 0, None, None),
    ("a", -(2**63), "", b""),
    ("a", 2**63 - 1, "é\0,%d", b"\0\xff\0"),
    ("b", 1, "large", bytes(range(256)) * 1024),
    *(("c", number, None, bytes(number)) for number in range(300)),
]


def digest_at(level, rows):
    with closing(sqlite3.connect(":memory:")) as db:
        db.executescript(tally.SCHEMA)
        db.execute("INSERT INTO tallies VALUES (?, ?, 0, 1)", (tally.CLUSTER_LEVEL, level))
        db.execute("CREATE TABLE t (a TEXT, b INTEGER, c TEXT, d BLOB, PRIMARY KEY (a, b)) STRICT")
        db.executemany("INSERT INTO t VALUES (?, ?, ?, ?)", rows)
        return digest.digest_of(db).hex()


@pytest.mark.parametrize("batch_bytes", [1, 1000, 10**9])
@pytest.mark.parametrize(
    ("level", "expected"), [(8, "e7b2940dba99b68de56cfc008c2e994e"), (9, "1983c07fbbb6d1cd209fa8e728377e2f")]
)
def test_digest_never_changes(monkeypatch, batch_bytes, level, expected):
    """The value of level 8 comes from 0.7.0."""
    monkeypatch.setattr(digest, "BATCH_BYTES", batch_bytes)
    assert digest_at(level, ROWS) == digest_at(level, ROWS[::-1]) == expected


@pytest.mark.parametrize("level", [8, 9])
def test_similar_rows_have_different_digests(level):
    texts = (None, "", "\0", "\0a", "\0b", "a")
    cells = [(each, None) for each in texts] + [(None, each.encode()) for each in texts[1:]]
    tables = [[ROWS[0], ("k", 1, *one), ("k", 2, *other)] for one in cells for other in cells]
    assert len({digest_at(level, rows) for rows in tables}) == len(tables)


def test_every_table_is_hashed_in_the_order_of_its_key(monkeypatch):
    """Single rows are sorted explicitly, and batches rely on the index."""
    with closing(sqlite3.connect(":memory:")) as db:
        db.executescript(f"{BASE_SCHEMA} PRAGMA ignore_check_constraints = ON;")
        db.execute("INSERT INTO machine VALUES (1, ?, '', 0, 0, 0, 0, x'')", (levels.BASE_FORMAT,))
        migrations.migrate(db, levels.LEVEL)
        draw = random.Random(1)
        values = {"INTEGER": range(-3, 9), "TEXT": ["", *"aAbB1é"], "BLOB": [b"", b"\0", b"a", b"\xff"]}
        for (table,) in db.execute(digest._TABLES).fetchall():
            kinds = [each[1] for each in db.execute(digest._COLUMNS, (table,))]
            rows = [[draw.choice(values[kind]) for kind in kinds] for _ in range(30)]
            db.executemany(f"INSERT OR IGNORE INTO {table} VALUES ({','.join('?' * len(kinds))})", rows)  # noqa: S608
        for level in (8, 9):
            db.execute("REPLACE INTO tallies VALUES (?, ?, 0, 1)", (tally.CLUSTER_LEVEL, level))
            found = set()
            for batch_bytes in (1, 500, 10**9):
                monkeypatch.setattr(digest, "BATCH_BYTES", batch_bytes)
                found.add(digest.digest_of(db))
            assert len(found) == 1
