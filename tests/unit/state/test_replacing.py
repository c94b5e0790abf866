"""Replacing the state with another: atomicity under crashes, and readers that switch to the new file."""

from __future__ import annotations

import shutil
import sqlite3
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import msgspec
import pytest

from raftos.errors import NotFound, NotReady, StartupError
from raftos.levels import LEVEL
from raftos.state import db_files, snapshot, storage
from raftos.state.command import Ok, Query, is_ok
from raftos.state.domain import Domain
from raftos.state.domains import chat, kv
from raftos.state.domains.table import DOMAINS
from raftos.state.machine import Copied, Machine, StateIncomplete
from tests.unit.state.chat_messages import found as search
from tests.unit.state.feeder import Feeder
from tests.unit.state.state_copies import incoming, stands

WAIT_S = 20
"""The timeout for waiting on another thread."""


@pytest.fixture
def ahead(feeders: Callable[..., Feeder]) -> Feeder:
    """A machine at index 3."""
    feeder = feeders(cluster_id="c1")
    for number in range(3):
        feeder.do(kv.Put("a", bytes([number])), kv.Put(f"k{number}", bytes(30_000)))
    return feeder


@pytest.fixture
def behind(feeders: Callable[..., Feeder]) -> Feeder:
    """A machine of the same cluster as `ahead`, at index 1."""
    feeder = feeders(cluster_id="c1")
    feeder.now_ms += 1  # avoid reusing the other machine's request ids
    feeder.do(kv.Put("a", b"old"), kv.Put("gone", b""))
    return feeder


def names(folder: Path) -> set[str]:
    return {path.name for path in folder.iterdir() if not path.name.endswith(("-wal", "-shm"))}


def test_replaced_state_equals_the_source(ahead: Feeder, behind: Feeder) -> None:
    behind.machine.replace(incoming(ahead, behind))
    payload = ahead.entry((ahead.new_id(), kv.Put("new", b"1")))
    for _ in range(2):
        assert stands(behind.machine) == stands(ahead.machine)
        assert behind.machine.tallies == ahead.machine.tallies
        behind.machine.check()
        assert behind.apply(payload) == ahead.apply(payload)
        behind.reopen()
    assert names(behind.folder) == {"state-1.sqlite3"}
    assert behind.machine.sync() == 5
    behind.machine.checkpoint()


def test_each_replacement_gets_the_next_generation(ahead: Feeder, behind: Feeder) -> None:
    for number in range(1, 5):
        ahead.do(kv.Put("a", bytes([number])))
        behind.machine.replace(incoming(ahead, behind))
        assert names(behind.folder) == {f"state-{number}.sqlite3"}
        assert behind.ask(kv.Get("a")).value == bytes([number])
        if number == 2:
            behind.reopen()


def test_replacement_brings_the_sources_deduplication_table(ahead: Feeder, behind: Feeder) -> None:
    request, lost = (ahead.new_id(), kv.Put("once", b"1")), (behind.new_id(), kv.Put("lost", b"1"))
    first = ahead.send(request)
    behind.send(lost)
    behind.machine.replace(incoming(ahead, behind))
    assert behind.send(request) == first
    assert behind.machine.revision == ahead.machine.revision
    [result] = behind.send((lost[0][:-1] + b"\xff", lost[1]))
    assert isinstance(result, Ok)
    behind.machine.check()


def test_replacement_brings_the_sources_tallies(ahead: Feeder, behind: Feeder) -> None:
    assert behind.machine.tallies["kv.keys"] == 2
    behind.machine.replace(incoming(ahead, behind))
    assert behind.machine.tallies["kv.keys"] == 4
    behind.do(kv.Delete("a"))
    assert behind.machine.tallies["kv.keys"] == 3


def test_chat_search_works_after_replacement(feeders: Callable[..., Feeder]) -> None:
    source, target = feeders(), feeders()
    target.now_ms += 1
    source.do(chat.Create("r"), chat.Post("r", "me", "an indexed fox"))
    source.do(*source.due())
    source.do(chat.Post("r", "me", "a fox of the tail"))
    target.machine.replace(incoming(source, target))
    target.do(chat.Post("r", "me", "a late fox"))
    for _ in range(2):
        assert search(target, "fox") == [("r", 3), ("r", 2), ("r", 1)]
        assert search(target, "indexed") == [("r", 1)]
        target.do(*target.due())


# Rejected replacements.


def changed(path: Path, sql: str) -> Path:
    db = sqlite3.connect(path)
    db.execute("PRAGMA journal_mode = DELETE")
    db.execute(sql)
    db.commit()
    db.close()
    return path


REFUSED = {
    "another cluster": ("UPDATE machine SET cluster_id = 'c2'", "belongs to cluster 'c2', not to 'c1'"),
    "a newer format": ("UPDATE machine SET format = 999", "run the newer one"),
    "an older format": ("UPDATE machine SET format = format - 1", "an earlier development version"),
    "a level to come": (
        "UPDATE tallies SET value = value + 1000 WHERE name = 'cluster.level'",
        f"feature level 1000, and this version supports up to {LEVEL}",
    ),
    "no state": ("DELETE FROM machine", "it holds no state; extract it again"),
    "not newer": ("UPDATE machine SET applied_index = 1", "is at index 1, this member has applied 1"),
}


@pytest.mark.parametrize("what", REFUSED)
def test_unfit_state_is_rejected_and_nothing_changes(ahead: Feeder, behind: Feeder, what: str) -> None:
    sql, sentence = REFUSED[what]
    before = stands(behind.machine)
    with pytest.raises(StartupError, match=sentence):
        behind.machine.replace(changed(incoming(ahead, behind), sql))
    assert stands(behind.machine) == before
    assert isinstance(behind.do(kv.Put("a", b"2"))[0], Ok)
    behind.reopen()
    assert names(behind.folder) == {storage.FILE_NAME}


def test_missing_state_is_rejected_and_not_created(behind: Feeder) -> None:
    with pytest.raises(StartupError, match="extract it again"):
        behind.machine.replace(behind.folder / db_files.INCOMING_NAME)
    assert names(behind.folder) == {storage.FILE_NAME}


# Crashes.


class Crashes:
    """Copies a directory before each file operation, to capture what a crash there would leave.

    Its audit hook cannot be removed and slows all later tests of the process, so create none at import.
    """

    def __init__(self) -> None:
        self.folder: Path | None = None
        self.copies: list[Path] = []
        sys.addaudithook(self._hook)

    def _hook(self, event: str, _: tuple[Any, ...]) -> None:
        if self.folder and event in {"open", "os.rename", "os.remove", "sqlite3.connect"}:
            folder, self.folder = self.folder, None
            self.copies.append(folder.with_name(f"crash{len(self.copies)}"))
            shutil.copytree(folder, self.copies[-1])
            self.folder = folder


def test_crash_during_replacement_leaves_the_old_or_the_new_state(ahead: Feeder, behind: Feeder) -> None:
    old, new = stands(behind.machine), stands(ahead.machine)
    path = incoming(ahead, behind)
    crashes = Crashes()
    crashes.folder = behind.folder
    behind.machine.replace(path)
    crashes.folder = None
    outcomes = []
    for folder in crashes.copies:
        again = Machine(folder, cluster_id="c1")
        outcomes.append(stands(again))
        again.check()
        assert names(folder) == {storage.FILE_NAME if outcomes[-1] == old else "state-1.sqlite3"}
        again.close()
    switched = outcomes.index(new)
    assert set(outcomes[:switched]) == {old}
    assert set(outcomes[switched:]) == {new}
    assert 3 < switched < len(outcomes) - 3


def test_opening_removes_leftovers_but_not_other_files(behind: Feeder) -> None:
    behind.machine.close()
    for name in ("incoming.sqlite3", "copy.sqlite3", "copy.sqlite3-journal", "notes.txt", "state-x.sqlite3"):
        (behind.folder / name).write_bytes(b"x")
    (behind.folder / storage.FILE_NAME).rename(behind.folder / "state-12.sqlite3")
    for name in ("state.sqlite3", "state-2.sqlite3", "state-2.sqlite3-wal", "state-9.sqlite3-shm"):
        (behind.folder / name).write_bytes(b"x")
    behind.machine = Machine(behind.folder, cluster_id="c1")
    assert names(behind.folder) == {"state-12.sqlite3", "notes.txt", "state-x.sqlite3"}
    assert behind.ask(kv.Get("a")).value == b"old"


@pytest.mark.parametrize("content", [b"", b"not a database " * 500])
def test_damaged_restored_state_raises_state_incomplete(
    ahead: Feeder, behind: Feeder, content: bytes
) -> None:
    """It must not be mistaken for a new, empty state, because the log before the snapshot is gone."""
    path = incoming(ahead, behind)
    behind.machine.replace(path)
    behind.machine.close()
    for name in ("state-1.sqlite3-wal", "state-1.sqlite3-shm"):
        (behind.folder / name).unlink(missing_ok=True)
    (behind.folder / "state-1.sqlite3").write_bytes(content)
    with pytest.raises(StateIncomplete, match="extracted again"):
        Machine(behind.folder, cluster_id="c1")
    db_files.put_in_place(behind.folder, incoming(ahead, behind))
    behind.machine = Machine(behind.folder, cluster_id="c1")
    assert stands(behind.machine) == stands(ahead.machine)
    assert names(behind.folder) == {"state-2.sqlite3"}


# Readers.


class Slow(Query, frozen=True, tag="odd.slow"):
    """Count the keys, pausing after the first."""


class Count(msgspec.Struct, frozen=True):
    keys: int


def test_reader_switches_at_its_next_query(ahead: Feeder, behind: Feeder) -> None:
    used, unused = behind.machine.reader(), behind.machine.reader()
    assert used.query(kv.Get("a")).value == b"old"
    behind.machine.replace(incoming(ahead, behind))
    for reader in (used, unused):
        assert reader.query(kv.Get("a")).value == b"\x02"
        with pytest.raises(NotFound):
            reader.query(kv.Get("gone"))
    ahead.do(kv.Put("a", b"again"))
    behind.machine.replace(incoming(ahead, behind))
    assert used.events(0, 10**6).entries[-1].last_revision == 7
    assert unused.due(0) == []
    behind.do(kv.Put("a", b"later"))
    assert used.query(kv.Get("a")).value == unused.query(kv.Get("a")).value == b"later"
    used.close()
    unused.close()


def test_query_in_progress_finishes_in_the_old_file(feeders: Callable[..., Feeder], ahead: Feeder) -> None:
    """Closing the old, unlinked file afterwards must not delete the new file's WAL."""
    began, go_on = threading.Event(), threading.Event()

    def slow(db: sqlite3.Connection, _: Slow) -> Count:
        rows = db.execute("SELECT key FROM kv")
        rows.fetchone()
        began.set()
        go_on.wait(WAIT_S)
        return Count(1 + len(rows.fetchall()))

    odd = Domain(
        name="odd", schema="", commands={}, queries={Slow: slow}, answers={Slow: Count}, check=lambda _: ()
    )
    behind = feeders(cluster_id="c1", domains=(*DOMAINS, odd))
    behind.do(*(kv.Put(f"old{number}", bytes(900)) for number in range(500)))
    reader = behind.machine.reader()
    answers: list[Count] = []
    thread = threading.Thread(target=lambda: answers.append(reader.query(Slow())), daemon=True)
    thread.start()
    try:
        assert began.wait(WAIT_S)
        behind.machine.replace(incoming(ahead, behind))
        assert names(behind.folder) == {"state-1.sqlite3"}
        results = behind.do(kv.Put("new", b"1"))
    finally:
        go_on.set()
        thread.join(WAIT_S)
    assert answers == [Count(500)]
    assert isinstance(results[0], Ok)
    assert reader.query(Slow()) == Count(5)
    assert (behind.folder / "state-1.sqlite3-wal").stat().st_size > 0
    reader.close()


@pytest.mark.parametrize("seen", ["what a file without its log looks like", sqlite3.OperationalError("gone")])
def test_damage_scan_retries_in_the_new_file(
    ahead: Feeder, behind: Feeder, monkeypatch: pytest.MonkeyPatch, seen: str | Exception
) -> None:
    """Errors from the old file while it is being removed are not reported as corruption."""
    looked = []

    def look(path: Path, table: str, pace: object = None) -> str | None:
        looked.append((path.name, table))
        if len(looked) > 1:
            return None
        behind.machine.replace(incoming(ahead, behind))
        if isinstance(seen, Exception):
            raise seen
        return seen

    monkeypatch.setattr(storage, "damage", look)
    assert behind.machine.damage("kv") is None
    assert looked == [("state.sqlite3", "kv"), ("state-1.sqlite3", "kv")]


def test_reader_that_cannot_reopen_fails_and_retries(ahead: Feeder, behind: Feeder) -> None:
    """It never falls back to the old state."""
    reader = behind.machine.reader()
    reader.query(kv.Get("a"))
    behind.machine.replace(incoming(ahead, behind))
    path = behind.folder / "state-1.sqlite3"
    path.rename(path.with_name("away"))
    for _ in range(2):
        with pytest.raises(NotReady, match="unable to open"):
            reader.query(kv.Get("a"))
    path.with_name("away").rename(path)
    assert reader.query(kv.Get("a")).value == b"\x02"
    reader.close()


@contextmanager
def repeated(*works: Callable[[], object]) -> Iterator[list[Exception]]:
    """Run each function in a loop on its own thread during the block; yield the list of their errors."""
    stop = threading.Event()
    errors: list[Exception] = []

    def repeat(work: Callable[[], object]) -> None:
        while not stop.is_set():
            try:
                work()
            except Exception as error:  # noqa: BLE001 - the test inspects every error
                errors.append(error)

    threads = [threading.Thread(target=repeat, args=(work,), daemon=True) for work in works]
    for thread in threads:
        thread.start()
    try:
        yield errors
    finally:
        stop.set()
        for thread in threads:
            thread.join(WAIT_S)
    assert not any(thread.is_alive() for thread in threads)


@pytest.mark.slow
def test_concurrent_copies_checkpoints_and_syncs_survive_replacements(ahead: Feeder, behind: Feeder) -> None:
    copies: list[Copied] = []
    reader = behind.machine.reader()
    copy = behind.folder.parent / "copy"
    with repeated(
        behind.machine.checkpoint,
        behind.machine.sync,
        lambda: copies.append(behind.machine.copy_to(copy)),
        lambda: reader.query(kv.Get("a")),
    ) as errors:
        for number in range(15):
            payload = ahead.entry((ahead.new_id(), kv.Put("a", bytes([number]) * 5_000)))
            ahead.apply(payload)
            behind.machine.replace(incoming(ahead, behind))
            payload = ahead.entry((ahead.new_id(), kv.Put("b", bytes(5_000))))
            results = (*ahead.apply(payload), *behind.apply(payload))
            assert [is_ok(result) for [result] in results] == [True] * 2
    reader.close()
    assert {str(error) for error in errors} == set()
    assert copies
    assert stands(behind.machine) == stands(ahead.machine)
    behind.reopen()
    assert stands(behind.machine) == stands(ahead.machine)
    assert names(behind.folder) == {"state-15.sqlite3"}


@pytest.fixture
def replace_before(ahead: Feeder, behind: Feeder, monkeypatch: pytest.MonkeyPatch) -> Callable[..., None]:
    """Replaces the state of `behind` just before the next call of a function."""
    file = incoming(ahead, behind)

    def arrange(module: object, name: str) -> None:
        original = getattr(module, name)

        def overtaken(*arguments: Any, **options: Any) -> Any:
            monkeypatch.setattr(module, name, original)
            behind.machine.replace(file)
            return original(*arguments, **options)

        monkeypatch.setattr(module, name, overtaken)

    return arrange


def test_copy_of_a_replaced_file_is_retried(
    behind: Feeder, replace_before: Callable[..., None], tmp_path: Path
) -> None:
    replace_before(snapshot, "copy_state")
    assert behind.machine.copy_to(tmp_path / "copy").applied_index == 3


def test_sync_of_a_replaced_file_is_retried(behind: Feeder, replace_before: Callable[..., None]) -> None:
    replace_before(storage, "sync_log")
    assert behind.machine.sync() == 3
    assert not behind.machine.sync_trouble
