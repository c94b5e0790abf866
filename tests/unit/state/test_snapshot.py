"""Copying a live state, syncing it, restoring it from a snapshot, and adopting it in another cluster."""

from __future__ import annotations

import asyncio
import errno
import os
import sqlite3
import threading
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import pytest

from raftos.errors import StartupError
from raftos.levels import BASE_FORMAT, LEVEL
from raftos.node.checkpoints import checkpoint
from raftos.state import db_files, storage
from raftos.state.adoption import adopt
from raftos.state.domains import chat, etcd, kv, members
from raftos.state.machine import CannotApply, Copied, Machine
from raftos.state.snapshot import copied, restore_file
from tests.state_rows import all_rows
from tests.unit.enabling import enabled
from tests.unit.filling import full_disk
from tests.unit.state.feeder import START_MS, Feeder, request_id
from tests.unit.state.random_logs import some_log
from tests.unit.state.state_copies import extracted, stands


def tables(path: Path) -> dict[str, list[tuple[object, ...]]]:
    """Return all rows of all tables in a closed state file, by table name."""
    db = sqlite3.connect(f"{path.as_uri()}?mode=ro&immutable=1", uri=True)
    try:
        return all_rows(db, segments=False)
    finally:
        db.close()


@pytest.mark.slow
def test_copy_made_during_apply_equals_a_replay(feeders: Callable[..., Feeder], tmp_path: Path) -> None:
    feeder = feeders()
    made: list[tuple[Path, Copied]] = []
    stop = threading.Event()

    def copy() -> None:
        while not stop.is_set():
            path = tmp_path / f"copy{len(made)}"
            made.append((path, feeder.machine.copy_to(path)))

    log = [payload for seed in range(8) for payload in some_log(seed)]
    thread = threading.Thread(target=copy)
    thread.start()
    for payload in log:
        feeder.apply(payload)
    stop.set()
    thread.join()
    assert len({found.applied_index for _, found in made}) > 1
    for path, found in (made[0], made[len(made) // 2], made[-1]):
        replayed = feeders()
        replayed.apply(*log[: found.applied_index])
        assert found[:4] == stands(replayed.machine)
        assert found.size_bytes == path.stat().st_size
        assert tables(path) == replayed.rows(segments=False)
    assert not list(tmp_path.glob("copy*-*"))


def test_copy_overwrites_an_existing_file(feeder: Feeder, tmp_path: Path) -> None:
    (tmp_path / "copy").write_bytes(b"something else" * 9_000)
    feeder.do(kv.Put("a", b"1"))
    found = feeder.machine.copy_to(tmp_path / "copy")
    assert found == copied(tmp_path / "copy")
    assert found.format == BASE_FORMAT
    assert found.cluster_id == ""
    assert found[:4] == stands(feeder.machine)


def test_copy_on_a_full_disk_fails_and_leaves_no_file(feeder: Feeder, tmp_path: Path) -> None:
    feeder.do(*(kv.Put(f"k{number}", bytes(50_000)) for number in range(10)))
    with (
        full_disk(200_000),
        pytest.raises(CannotApply, match=r"cannot copy the state: .*free some space"),
    ):
        feeder.machine.copy_to(tmp_path / "copy")
    assert not list(tmp_path.glob("copy*"))
    with pytest.raises(CannotApply, match="cannot copy the state"):
        feeder.machine.copy_to(tmp_path / "missing" / "copy")
    assert feeder.machine.copy_to(tmp_path / "copy").applied_index == 1


def test_checkpoint_during_a_copy_does_not_block_the_writer(
    feeder: Feeder, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The end of the WAL cannot be moved during a copy, so the checkpoint must not wait for it."""
    monkeypatch.setattr(storage, "WAL_KEEP_BYTES", 50_000)
    feeder.do(kv.Put("a", bytes(50_000)))
    reading = storage.connect_reader(db_files.current_file(feeder.folder))
    reading.execute("BEGIN")
    reading.execute("SELECT * FROM machine").fetchone()
    feeder.do(kv.Put("b", bytes(50_000)))
    monkeypatch.setattr(storage, "READER_WAIT_S", 3600)  # Any wait makes the test time out.
    with feeder.machine._file.long_reads.running():
        asyncio.run(checkpoint(feeder.machine))
    reading.close()
    feeder.machine.checkpoint()


# Durability.


def test_synced_state_is_recoverable_from_database_and_wal(feeder: Feeder, tmp_path: Path) -> None:
    """This holds without a checkpoint, and after one that a reader held up."""
    reading = storage.connect_reader(feeder.folder / storage.FILE_NAME)
    for number in range(6):
        feeder.do(kv.Put("a", bytes([number]) * 9_000))
        if number == 2:
            reading.execute("BEGIN")
            reading.execute("SELECT * FROM machine").fetchone()
        if number % 2:
            feeder.machine.checkpoint()
        index = feeder.machine.sync()
        assert index == feeder.machine.applied_index == number + 1
        folder = tmp_path / f"crash{number}"
        folder.mkdir()
        for name in (storage.FILE_NAME, f"{storage.FILE_NAME}-wal"):
            (folder / name).write_bytes((feeder.folder / name).read_bytes())
        again = Machine(folder)
        assert stands(again) == stands(feeder.machine)
        again.check()
        again.close()
    reading.close()


def test_sync_keeps_sqlites_file_locks(feeder: Feeder) -> None:
    """Closing any descriptor of the database would drop them, and another process could delete the WAL."""
    feeder.do(kv.Put("a", b"1"))
    feeder.machine.sync()
    inode = (feeder.folder / storage.FILE_NAME).stat().st_ino
    locks = Path("/proc/locks").read_text(encoding="ascii")
    assert any(line.split()[5].endswith(f":{inode}") for line in locks.splitlines())


def test_sync_keeps_failing_after_one_failure(feeder: Feeder) -> None:
    """After a failed fsync, lost pages look as if they were written."""
    feeder.do(kv.Put("a", b"1"))
    wal = db_files.beside(feeder.folder / storage.FILE_NAME, "-wal")
    wal.rename(wal.with_name("away"))
    with pytest.raises(CannotApply, match="cannot sync the state"):
        feeder.machine.sync()
    wal.with_name("away").rename(wal)
    with pytest.raises(CannotApply, match="start again"):
        feeder.machine.sync()
    feeder.reopen()
    assert feeder.machine.sync() == 1


@pytest.mark.parametrize("code", [sqlite3.SQLITE_IOERR_FSYNC, sqlite3.SQLITE_IOERR_DIR_FSYNC])
def test_failed_checkpoint_fsync_blocks_later_syncs_and_checkpoints(
    feeder: Feeder, monkeypatch: pytest.MonkeyPatch, code: int
) -> None:
    """Later syncs would succeed without the lost pages, and a checkpoint would move missing data."""
    feeder.do(kv.Put("a", b"1"))
    database = feeder.folder / storage.FILE_NAME
    with monkeypatch.context() as patch:
        patch.setattr(storage, "checkpoint", partial(_fails, code))
        with pytest.raises(CannotApply, match="cannot write the state"):
            feeder.machine.checkpoint()
    before = database.read_bytes()
    for relied_on in (feeder.machine.sync, feeder.machine.checkpoint):
        with pytest.raises(CannotApply, match="start again"):
            relied_on()
    assert "start again" in feeder.machine.sync_trouble
    feeder.reopen()
    assert database.read_bytes() == before


def test_failed_fsync_during_apply_blocks_later_syncs(
    feeder: Feeder, monkeypatch: pytest.MonkeyPatch
) -> None:
    """SQLite syncs when it restarts the WAL, which a commit may trigger."""
    with monkeypatch.context() as patch:
        patch.setattr("raftos.state.tally.Tallies.save", lambda _: _fails(sqlite3.SQLITE_IOERR_FSYNC))
        with pytest.raises(CannotApply):
            feeder.do(kv.Put("a", b"1"))
    with pytest.raises(CannotApply, match="start again"):
        feeder.machine.sync()


@pytest.mark.parametrize("number", [errno.EMFILE, errno.ENFILE, errno.ENOMEM])
def test_failure_to_open_the_wal_is_not_a_failed_sync(
    feeder: Feeder, monkeypatch: pytest.MonkeyPatch, number: int
) -> None:
    """Nothing was written yet, so nothing is lost and a retry may succeed."""
    feeder.do(kv.Put("a", b"1"))
    with monkeypatch.context() as patch:
        patch.setattr(storage, "sync_log", partial(_raises, OSError(number, os.strerror(number))))
        with pytest.raises(CannotApply, match="cannot sync the state"):
            feeder.machine.sync()
    assert feeder.machine.sync_trouble == ""
    assert feeder.machine.sync() == 1


def _fails(code: int, *_: object, **__: object) -> None:
    error = sqlite3.OperationalError("disk I/O error")
    error.sqlite_errorcode = code
    raise error


def _raises(error: Exception, *_: object) -> None:
    raise error


# Restoring from a snapshot.


def test_restored_file_equals_the_copy(feeder: Feeder, tmp_path: Path) -> None:
    feeder.do(kv.Put("a", bytes(200_000)))
    found = feeder.machine.copy_to(tmp_path / "copy")
    path = extracted(tmp_path / "copy", found, tmp_path / "new" / "state")
    assert path == tmp_path / "new" / "state" / db_files.INCOMING_NAME
    assert path.read_bytes() == (tmp_path / "copy").read_bytes()
    assert copied(path) == found


def test_failed_restore_raises_and_leaves_no_file(feeder: Feeder, tmp_path: Path) -> None:
    """Covers a wrong index, a wrong hash, a file that is no state, and a full disk."""
    feeder.do(kv.Put("a", bytes(200_000)))
    found = feeder.machine.copy_to(tmp_path / "copy")
    folder = tmp_path / "state"
    for wrong in (found._replace(applied_index=2), found._replace(state_hash=bytes(16))):
        with pytest.raises(StartupError, match="use another snapshot"):
            extracted(tmp_path / "copy", wrong, folder)
    with pytest.raises(StartupError, match="not a database"):
        restore_file([b"no state " * 1_000], folder, index=1, state_hash=b"")
    with pytest.raises(StartupError, match="no such table"):
        restore_file([], folder, index=1, state_hash=b"")
    with full_disk(100_000), pytest.raises(StartupError, match="free some space"):
        extracted(tmp_path / "copy", found, folder)
    assert list(folder.iterdir()) == []


def test_error_from_the_snapshot_reader_propagates(tmp_path: Path) -> None:
    """A corrupt snapshot must not be reported as a full disk, and the partial file is removed."""

    def broken() -> Iterator[bytes]:
        yield b"SQLite"
        raise LookupError

    with pytest.raises(LookupError):
        restore_file(broken(), tmp_path, index=1, state_hash=b"")
    assert list(tmp_path.iterdir()) == []


# Adoption by another cluster.


def register(name: str) -> members.Register:
    return members.Register(id=name, name=name, endpoint="", peer_address="", version="1", level=LEVEL)


def test_independent_adoptions_give_equal_states(feeders: Callable[..., Feeder], tmp_path: Path) -> None:
    """The adopted state has the new cluster id and no members, and keeps all other data."""
    old = feeders(cluster_id="old")
    old.do(register("m1"), register("m2"), kv.Put("a", b"1"), chat.Create("r"), chat.Post("r", "me", "hello"))
    found = old.machine.copy_to(tmp_path / "copy")
    adopted = []
    for number in range(3):
        new = feeders(cluster_id="new")
        path = extracted(tmp_path / "copy", found, new.folder)
        adopt(path, "new")
        assert copied(path)[:4] == found[:4]
        assert sorted(new.folder.glob("incoming*")) == [path]
        new.machine.replace(path)
        adopted.append((new.rows(), new.machine.state_hash))
        assert new.ask(members.List()).items == []
        assert new.ask(kv.Get("a")).value == b"1"
        payload = old.entry((request_id(START_MS, 90), register(f"n{number}")))
        new.apply(payload)
    assert adopted[0] == adopted[1] == adopted[2]
    expected = old.rows()
    different = {name for name, rows in expected.items() if rows != adopted[0][0][name]}
    assert different == {"machine", "members", "tallies"}


def test_etcd_watch_from_the_old_cluster_is_compacted(feeders: Callable[..., Feeder], tmp_path: Path) -> None:
    """Its revision was issued after the snapshot, and would mean another change in the new cluster."""
    old, new = feeders(cluster_id="old"), feeders(cluster_id="new")
    enabled(old.machine)
    write = etcd.Txn((etcd.Branch(success=(etcd.Put(b"a", b"1"),)),))
    old.ok(write)
    path = extracted(tmp_path / "copy", old.machine.copy_to(tmp_path / "copy"), new.folder)
    adopt(path, "new")
    new.machine.replace(path)
    new.now_ms += 1  # avoid reusing the old cluster's request ids
    new.ok(kv.Put("first", b"entry"))
    assert new.ask(etcd.Changes(since=50)).compacted
    revision = new.ask(etcd.Range(b"a")).revision
    assert new.ok(write)["revision"] == revision + 1
    assert [change.pair.version for change in new.ask(etcd.Changes(revision + 1)).changes] == [2]


def test_adopting_a_missing_file_fails_and_creates_nothing(tmp_path: Path) -> None:
    with pytest.raises(StartupError, match="cannot assign the state"):
        adopt(tmp_path / "missing", "new")
    assert list(tmp_path.iterdir()) == []
