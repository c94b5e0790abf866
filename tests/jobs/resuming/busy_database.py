"""Commits to SQLite ten times a second, and has no handler."""

import os
import sqlite3

from progress import CHECKPOINT, Finished, State


def count():
    return db.execute("SELECT count(*) FROM units").fetchone()[0]


def commit():
    with db:
        db.execute("INSERT INTO units VALUES (?)", [os.urandom(3_000)])
    finished.note(count())


db = sqlite3.connect(CHECKPOINT / "state.db")
db.execute("CREATE TABLE IF NOT EXISTS units (key PRIMARY KEY)")
finished = Finished(count())
State().run(commit)
assert db.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
