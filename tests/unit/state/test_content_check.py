"""Digests of rows, views at an exact index, and copies of the state."""

import sqlite3
from contextlib import closing

import pytest

from raftos.state import db_files, digest, integrity, storage
from raftos.state.domains import chat, kv
from raftos.state.machine import CannotApply


def digest_now(machine):
    views = []
    assert machine.request_view(machine.applied_index, views.append)
    with closing(views[0]) as view:
        return view.digest()


def change(feeder, statement):
    with closing(sqlite3.connect(db_files.current_file(feeder.folder))) as db, db:
        db.execute(statement)


@pytest.fixture
def filled(feeder):
    feeder.do(*(kv.Put(f"k{number}", bytes([number]) * number * 40) for number in range(200)))
    feeder.do(kv.Put("large", bytes(1 << 20)), chat.Create("room"), chat.Post("room", "me", "text"))
    return feeder


def test_digest_ignores_batch_sizes_and_page_layout(filled, monkeypatch):
    before = digest_now(filled.machine)
    filled.machine.copy_to(copy := filled.folder / db_files.COMPACTED_NAME)
    filled.machine.replace_by_copy(copy)
    monkeypatch.setattr(digest, "BATCH_BYTES", 10**9)
    monkeypatch.setattr(digest, "MAX_BATCH_BYTES", (2 << 20) + 1000)
    assert digest_now(filled.machine) == before


@pytest.mark.parametrize(
    ("statement", "is_seen"),
    [
        ("UPDATE kv SET value = x'39' WHERE key = 'k199'", True),
        ("UPDATE kv SET expires_ms = 0 WHERE key = 'k0'", True),
        ("UPDATE chat_messages SET edited_ms = 0", True),
        ("UPDATE chat_messages SET text = 'text' || char(0)", True),
        ("UPDATE tallies SET most = 5 WHERE name = 'kv.keys'", True),
        ("INSERT INTO tallies VALUES ('of.a.later.version', 0, 7, 99)", False),
        ("UPDATE requests SET results = x'00'", False),
        ("INSERT INTO chat_search_config VALUES ('other', 1)", False),
    ],
)
def test_digest_covers_replicated_rows_only(filled, statement, is_seen):
    before = digest_now(filled.machine)
    change(filled, statement)
    assert (digest_now(filled.machine) != before) == is_seen
    filled.machine.check = lambda: None


def test_view_stops_inside_a_batch_and_a_failed_rest_is_retried(feeder):
    machine, views = feeder.machine, []
    machine.write_behind = True
    entries = [(index, feeder.entry((feeder.new_id(), kv.Put("a", b"%d" % index)))) for index in (1, 2, 3)]
    assert machine.request_view(2, views.append)
    with pytest.raises(CannotApply):
        machine.apply([*entries[:2], (3, b"unreadable")])
    assert len(machine.apply(entries)) == 3
    machine.save()
    with closing(views[0]) as view:
        assert view._db.execute("SELECT value FROM kv").fetchall() == [(b"2",)]
    assert not machine.request_view(2, views.append)


def test_copy_holds_nothing_that_was_deleted(feeder, tmp_path):
    feeder.do(*(kv.Put(f"k{number}", b"deleted value " * 7000) for number in range(30)))
    feeder.do(kv.DeletePrefix("k"))
    assert feeder.machine.copy_to(tmp_path / "copy").size_bytes < 1_000_000
    assert b"deleted value" not in (tmp_path / "copy").read_bytes()


def test_checkpoint_moves_nothing_if_the_log_restarts_as_it_begins(feeder, monkeypatch):
    """The interleaving of SQLite's WAL-reset bug: a complete checkpoint, then a commit during the next."""
    feeder.do(kv.Put("a", bytes(100_000)))
    feeder.machine.checkpoint()
    move, moves = storage._move, []

    def commit_first(db):
        feeder.do(kv.Put("b", b""))
        moves.append(move(db))
        return moves[-1]

    monkeypatch.setattr(storage, "_move", commit_first)
    feeder.machine.checkpoint()
    [(frames, moved)] = moves
    assert frames > 0
    assert moved == 0


@pytest.mark.parametrize("faults", [[], ["row 1 missing from index"]])
def test_search_index_that_sqlite_3_44_cannot_check_is_not_damage(faults):
    """That version's verdict on every intact state that is opened read-only."""
    unchecked = (
        "unable to validate the inverted index for FTS5 table main.chat_search: "
        "attempt to write a readonly database"
    )
    assert integrity.first_fault([unchecked, *faults]) == next(iter(faults), None)
