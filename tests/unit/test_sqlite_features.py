"""`tests/install/test_old_sqlite.py` checks the same with a real SQLite 3.34."""

import sqlite3

import pytest

from raftos.common.sqlite_features import require_sqlite, sqlite_warning
from raftos.errors import StartupError


def test_oldest_supported_version_is_accepted(monkeypatch):
    monkeypatch.setattr(sqlite3, "sqlite_version_info", (3, 37, 0))
    require_sqlite()
    assert sqlite_warning() is None
    monkeypatch.setattr(sqlite3, "sqlite_version_info", (3, 36, 9))
    with pytest.raises(StartupError, match=r"older than 3\.37.*micromamba"):
        require_sqlite()


def test_missing_fts5_is_an_error_and_missing_json_a_warning(monkeypatch):
    class Minimal(sqlite3.Connection):
        def execute(self, statement):
            return super().execute(statement.replace("fts5", "absent").replace("json_each", "absent"))

    monkeypatch.setattr(sqlite3, "connect", Minimal)
    with pytest.raises(StartupError, match="without FTS5"):
        require_sqlite()
    assert "without JSON" in sqlite_warning()
