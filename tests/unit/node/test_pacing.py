"""A stop interrupts long reads of the state, which is not taken for damage."""

import sqlite3
from types import SimpleNamespace

import pytest

from raftos.member.health.witness import Witness
from raftos.state import storage
from raftos.state.integrity import find_damage


def test_stop_ends_the_work():
    witness = Witness(None, None, None, None)
    witness.require_open()
    witness.close()
    with pytest.raises(InterruptedError):
        witness.require_open()


def test_interrupted_check_is_not_damage():
    verdict = "unable to validate the inverted index for FTS5 table main.words: interrupted"
    with pytest.raises(sqlite3.OperationalError, match="interrupted"):
        find_damage(SimpleNamespace(execute=lambda _: [(verdict,)]))


def test_interrupted_scan_of_a_table_is_not_damage(monkeypatch, tmp_path):
    verdicts = [("unable to validate the inverted index for FTS5 table main.words: interrupted",)]
    db = SimpleNamespace(execute=lambda _: verdicts, set_progress_handler=lambda *_: None, close=lambda: None)
    monkeypatch.setattr(storage, "connect_reader", lambda *_: db)
    with pytest.raises(sqlite3.OperationalError, match="interrupted"):
        storage.damage(tmp_path / "state.sqlite3", "words")
