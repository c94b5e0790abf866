"""The audit log: its hash chain detects tampering, and old entries are trimmed."""

from __future__ import annotations

import sqlite3
from contextlib import closing

import pytest

from raftos.state import db_files
from raftos.state.domains import audit
from raftos.state.domains.audit import Note, Noted
from raftos.state.domains.audit.domain import check
from tests.unit.enabling import enabled
from tests.unit.state.feeder import Feeder

DONE = Noted("ann", "10.0.0.1", "quota.set", "kv.keys", "ok")


@pytest.fixture(autouse=True)
def level(feeder: Feeder) -> None:
    enabled(feeder.machine)


@pytest.mark.parametrize(
    "forgery",
    [
        "UPDATE audit SET who = 'bob' WHERE number = 3",
        "DELETE FROM audit WHERE number = 3",
        "UPDATE audit SET result = 'conflict' WHERE number = 5",
    ],
)
def test_check_detects_modified_or_deleted_entry(feeder: Feeder, forgery: str) -> None:
    feeder.ok(Note((DONE, DONE)))
    feeder.ok(Note((DONE,) * 3))
    assert [entry.number for entry in feeder.ask(audit.List()).items] == [1, 2, 3, 4, 5]
    file = db_files.current_file(feeder.folder)
    with closing(sqlite3.connect(file)) as copy, closing(sqlite3.connect(":memory:")) as forged:
        copy.backup(forged)
        assert list(check(forged)) == []
        forged.execute(forgery)
        assert list(check(forged))


def test_trim_deletes_old_entries_but_keeps_the_last(feeder: Feeder) -> None:
    """The last entry must stay, because the next entry's hash covers it."""
    feeder.ok(Note((DONE,) * 3))
    feeder.now_ms += audit.KEPT_MS
    [trim] = feeder.due()
    assert feeder.ok(trim) == {"trimmed": 2}
    assert feeder.due() == []
    feeder.ok(Note((DONE,)))
    assert [entry.number for entry in feeder.ask(audit.List()).items] == [3, 4]
