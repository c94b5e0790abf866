"""Migrations and leveled fields, tried with two imaginary future levels."""

import os
import signal
import sqlite3
import subprocess
import sys
from contextlib import closing
from dataclasses import replace
from typing import Annotated

import msgspec
import pytest
from msgspec import UNSET, UnsetType

from raftos import levels
from raftos.errors import StartupError
from raftos.state import db_files, migrations
from raftos.state.command import Command, Rejected
from raftos.state.domains import cluster, kv, members
from raftos.state.domains.table import DOMAINS
from raftos.state.features import leveled_fields, required_level, since
from raftos.state.machine import CannotApply, Machine
from raftos.state.migrations import MIGRATIONS, Migration
from tests.unit.state.feeder import Feeder

LEVEL, FORMAT = levels.LEVEL, levels.FORMAT
FUTURE = (
    Migration(
        FORMAT + 1,
        LEVEL + 1,
        (
            "ALTER TABLE members_removed ADD COLUMN reason TEXT NOT NULL DEFAULT ''",
            "CREATE INDEX members_removed_reason ON members_removed (reason)",
            "CREATE TABLE notes (id INTEGER PRIMARY KEY, body BLOB) STRICT",
            lambda db: db.execute("INSERT INTO notes VALUES (1, zeroblob(20000000))"),
        ),
    ),
    Migration(FORMAT + 2, LEVEL + 2, ("ALTER TABLE notes ADD COLUMN title TEXT",)),
)


def install(monkeypatch, steps=FUTURE):
    monkeypatch.setattr(migrations, "MIGRATIONS", (*MIGRATIONS, *steps))
    monkeypatch.setattr(levels, "LEVEL", LEVEL + 2)
    monkeypatch.setattr(levels, "FORMAT", FORMAT + 2)


def register(feeder, level):
    feeder.ok(members.Register("m", "n1", "", "", "", level))


def enable(feeder, level):
    register(feeder, level)
    feeder.ok(cluster.Enable(level, ("m",)))


def schema(feeder):
    with closing(sqlite3.connect(db_files.current_file(feeder.folder))) as db:
        [(state_format,)] = db.execute("SELECT format FROM machine")
        return state_format, db.execute("SELECT name, sql FROM sqlite_schema ORDER BY name").fetchall()


def test_fresh_stepwise_and_skipping_states_have_one_schema(monkeypatch, feeders):
    stepwise, skipping = feeders(), feeders()
    register(stepwise, LEVEL)
    register(skipping, 2)
    install(monkeypatch)
    register(fresh := feeders(), LEVEL + 2)
    for feeder, level in ((stepwise, LEVEL + 1), (stepwise, LEVEL + 2), (skipping, LEVEL + 2)):
        enable(feeder, level)
        feeder.reopen()
    assert schema(fresh) == schema(stepwise) == schema(skipping)
    assert schema(fresh)[0] == FORMAT + 2


def test_previous_version_opens_the_state_until_the_level_is_enabled(tmp_path):
    register(feeder := Feeder(tmp_path), LEVEL)
    with pytest.MonkeyPatch.context() as patch:
        install(patch)
        feeder.reopen()
        register(feeder, LEVEL + 2)
    feeder.reopen()
    with pytest.MonkeyPatch.context() as patch:
        install(patch)
        enable(feeder, LEVEL + 2)
        feeder.close()
    before = {file: file.read_bytes() for file in tmp_path.iterdir()}
    with pytest.raises(StartupError, match="newer"):
        Machine(tmp_path)
    assert {file: file.read_bytes() for file in tmp_path.iterdir()} == before


def test_a_missing_step_is_rejected(monkeypatch, tmp_path):
    install(monkeypatch, FUTURE[1:])
    with pytest.raises(StartupError, match="migrations"):
        Machine(tmp_path / "state")


def test_full_disk_keeps_the_old_format_and_the_entry_is_retried(monkeypatch, feeder):
    register(feeder, LEVEL)
    before = schema(feeder)
    install(monkeypatch)
    feeder.machine._db.execute("PRAGMA max_page_count = 1000")
    with pytest.raises(CannotApply, match="full"):
        enable(feeder, LEVEL + 2)
    assert schema(feeder) == before
    assert feeder.machine.level == LEVEL
    feeder.machine._db.execute("PRAGMA max_page_count = 1000000")
    enable(feeder, LEVEL + 2)
    assert schema(feeder)[0] == FORMAT + 2


def die_while_migrating(folder):
    fatal = FUTURE[1]._replace(actions=[lambda _: os.kill(os.getpid(), signal.SIGKILL)])
    install(pytest.MonkeyPatch(), (FUTURE[0], fatal))
    feeder = Feeder(folder)
    feeder.now_ms += 1
    enable(feeder, LEVEL + 2)


@pytest.mark.slow
def test_killed_migration_leaves_the_old_format(feeder):
    register(feeder, LEVEL)
    before = schema(feeder)
    feeder.machine.close()
    program = (
        "import pathlib, sys, tests.unit.state.test_migrations as t;"
        "t.die_while_migrating(pathlib.Path(sys.argv[1]))"
    )
    done = subprocess.run([sys.executable, "-c", program, feeder.folder], check=False, timeout=50)
    feeder.reopen()
    assert (done.returncode, schema(feeder)) == (-signal.SIGKILL, before)


@pytest.mark.parametrize(
    ("level", "code", "is_equal"), [(2, "not_found", False), (3, "not_found", True), (3, "conflict", False)]
)
def test_hash_covers_error_codes_but_not_texts_from_level_3(feeders, level, code, is_equal):
    changed = {kv.Delete: lambda *_: Rejected(code, "another text")}
    domains = [replace(each, commands={**each.commands, **changed}) for each in DOMAINS]
    both = feeders(), feeders(domains=domains)
    for feeder in both:
        register(feeder, level)
        feeder.do(kv.Delete("missing"))
    assert (both[0].machine.state_hash == both[1].machine.state_hash) is is_equal


class Options(msgspec.Struct, omit_defaults=True):
    image: Annotated[str, since(7)] = ""


class Run(Command, frozen=True, tag="future.run"):
    options: tuple[Options, ...] = ()
    color: Annotated[str | UnsetType, since(5)] = UNSET


class AlwaysEncoded(Command, frozen=True, tag="future.wrong"):
    color: Annotated[str, since(5)] = ""


def test_a_field_needs_its_level_only_when_it_is_set():
    assert required_level(Run((Options(),))) == 1
    assert b"color" not in msgspec.msgpack.encode(Run())
    assert required_level(Run(color="")) == 5
    assert required_level(Run((Options(), Options("debian")), "red")) == 7
    with pytest.raises(TypeError, match="UNSET"):
        required_level(AlwaysEncoded())


def test_no_command_has_a_field_of_a_future_level():
    fields = [field for domain in DOMAINS for kind in domain.commands for field in leveled_fields(kind)]
    assert max(field.level for field in fields) <= LEVEL


APPENDED = [
    "CREATE TABLE notes (id INTEGER PRIMARY KEY, body TEXT) STRICT",
    "ALTER TABLE members_removed ADD COLUMN reason TEXT",
    "CREATE UNIQUE INDEX notes_body ON notes (body)",
    "CREATE INDEX absent_name ON absent (name)",
    "\n    CREATE VIEW bodies AS SELECT body FROM notes",
    "CREATE VIRTUAL TABLE words USING fts5 (text)",
]


def install_step(monkeypatch, actions):
    monkeypatch.setattr(migrations, "MIGRATIONS", (*MIGRATIONS, Migration(FORMAT, LEVEL + 1, actions)))
    monkeypatch.setattr(levels, "LEVEL", LEVEL + 1)


@pytest.mark.parametrize("count", range(len(APPENDED)))
def test_actions_appended_to_a_step_run_once_when_the_state_is_opened(monkeypatch, feeders, count):
    actions = [*APPENDED, lambda db: db.execute("INSERT INTO notes (body) VALUES ('once')")]
    install_step(monkeypatch, actions[:count])
    register(early := feeders(), LEVEL + 1)
    register(below := feeders(), LEVEL)
    before = schema(below)
    install_step(monkeypatch, actions)
    register(whole := feeders(), LEVEL + 1)
    for feeder in (early, early, whole, below):
        feeder.reopen()
    assert (schema(early), schema(below)) == (schema(whole), before)
    assert early.rows()["notes"] == whole.rows()["notes"] == [(1, "once")]


def test_failed_completion_changes_nothing(monkeypatch, tmp_path):
    install_step(monkeypatch, [])
    register(feeder := Feeder(tmp_path), LEVEL + 1)
    before = schema(feeder)
    feeder.close()
    install_step(monkeypatch, [APPENDED[0], "INSERT INTO absent VALUES (1)"])
    with pytest.raises(StartupError):
        Machine(tmp_path)
    assert schema(feeder) == before


def test_state_of_the_first_commits_with_level_8_is_completed(monkeypatch, feeders):
    register(whole := feeders(), 8)
    steps = [each._replace(actions=each.actions[:2]) if each.level == 8 else each for each in MIGRATIONS]
    with monkeypatch.context() as patch:
        patch.setattr(migrations, "MIGRATIONS", steps)
        register(early := feeders(), 8)
    assert schema(early) != schema(whole)
    early.reopen()
    assert schema(early) == schema(whole)
