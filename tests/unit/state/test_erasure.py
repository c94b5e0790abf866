"""Erasing removed words from a search index."""

import sqlite3
from contextlib import closing

from raftos.state import erasure


def test_removed_word_leaves_the_file_and_other_words_are_found(tmp_path, monkeypatch):
    monkeypatch.setattr(erasure, "MOVE_ROWS", 2)
    copy = tmp_path / "copy"
    with closing(sqlite3.connect(":memory:", isolation_level=None)) as db:
        db.execute("CREATE VIRTUAL TABLE search USING fts5 (text)")
        db.execute("INSERT INTO search VALUES ('swordfish'), ('hello')")
        db.execute("DELETE FROM search WHERE text = 'swordfish'")
        db.execute("VACUUM INTO ?", (str(copy),))
    assert b"swordfish" in copy.read_bytes()
    erasure.erase_removed_words(copy)
    assert b"swordfish" not in copy.read_bytes()
    with closing(sqlite3.connect(copy)) as db:
        db.execute("INSERT INTO search (search) VALUES ('integrity-check')")
        assert db.execute("SELECT text FROM search ('hello')").fetchall() == [("hello",)]
