"""Opening an existing state: foreign, newer and damaged files are rejected and left untouched."""

from __future__ import annotations

import hashlib
import shutil
import sqlite3
from collections.abc import Callable
from pathlib import Path

import pytest

from raftos.errors import StartupError
from raftos.levels import LEVEL
from raftos.state import storage
from raftos.state.command import Ok
from raftos.state.domains import kv
from raftos.state.machine import Machine, StateIncomplete
from tests.unit.damaging import overwrite
from tests.unit.state.feeder import Feeder


def fingerprint(folder: Path) -> dict[str, str]:
    return {file.name: hashlib.sha256(file.read_bytes()).hexdigest() for file in folder.iterdir()}


def test_reopening_restores_position_and_rows(feeder: Feeder) -> None:
    feeder.do(kv.Put("a", b"1"), kv.Put("b", b"2"))
    machine = feeder.machine
    before = (machine.applied_index, machine.time_ms, machine.revision, machine.state_hash, feeder.rows())
    feeder.reopen()
    machine = feeder.machine
    after = (machine.applied_index, machine.time_ms, machine.revision, machine.state_hash, feeder.rows())
    assert after == before
    assert isinstance(feeder.do(kv.Put("a", b"3"))[0], Ok)


def test_state_of_another_cluster_is_rejected(feeders: Callable[..., Feeder]) -> None:
    feeder = feeders(cluster_id="ours")
    feeder.do(kv.Put("a", b"1"))
    feeder.machine.close()
    before = fingerprint(feeder.folder)
    with pytest.raises(StartupError, match="belongs to cluster 'ours', not to 'theirs'"):
        Machine(feeder.folder, cluster_id="theirs")
    assert fingerprint(feeder.folder) == before
    feeder.reopen()


def test_newer_format_is_rejected(feeder: Feeder) -> None:
    feeder.machine.close()
    path = feeder.folder / storage.FILE_NAME
    db = sqlite3.connect(path)
    db.execute("UPDATE machine SET format = format + 100")
    db.commit()
    db.close()
    before = fingerprint(feeder.folder)
    with pytest.raises(StartupError, match="run the newer one"):
        Machine(feeder.folder)
    assert fingerprint(feeder.folder) == before
    db = sqlite3.connect(path)
    db.execute("UPDATE machine SET format = format - 100")
    db.commit()
    db.close()
    feeder.reopen()


def test_file_that_is_not_a_database_is_rejected(tmp_path: Path) -> None:
    path = tmp_path / storage.FILE_NAME
    path.write_bytes(b"not a database " * 500)
    with pytest.raises(StartupError, match="not a database"):
        Machine(tmp_path)
    assert path.read_bytes() == b"not a database " * 500


def test_unusable_directory_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "state").write_text("")
    with pytest.raises(StartupError, match="check the disk and its permissions"):
        Machine(tmp_path / "state")


@pytest.mark.parametrize(("free", "named"), [(0, True), (8_192, True), (1 << 30, False)])
def test_startup_error_names_a_full_disk(tmp_path, monkeypatch, free, named):
    usage = shutil.disk_usage(tmp_path)._replace(free=free)
    monkeypatch.setattr(shutil, "disk_usage", lambda _path: usage)
    with pytest.raises(StartupError) as raised, storage.as_startup_errors(tmp_path):
        raise sqlite3.OperationalError("disk I/O error")
    assert ("the disk is full" in str(raised.value)) == named


def test_damaged_page_raises_cannot_apply_not_a_fault(feeder: Feeder) -> None:
    """Corruption is local to this member; the others continue."""
    feeder.do(*(kv.Put(f"k{number}", bytes(2_000)) for number in range(50)))
    feeder.machine.checkpoint()
    feeder.machine.close()
    path = feeder.folder / storage.FILE_NAME
    good = path.read_bytes()
    # Damage the last pages, because the first ones hold the tables that are needed to open the state.
    damaged_bytes = 20 * 4096
    path.write_bytes(good[:-damaged_bytes] + b"\xff" * damaged_bytes)
    machine = Machine(feeder.folder)
    payload = feeder.entry(*((feeder.new_id(), kv.Put(f"k{number}", b"")) for number in range(50)))
    with pytest.raises(Exception, match="malformed") as caught:
        machine.apply([(2, payload)])
    assert type(caught.value).__name__ == "CannotApply"
    assert machine.faults == 0
    machine.close()
    path.write_bytes(good)
    feeder.reopen()


def test_checkpoint_restarts_a_long_wal(feeder: Feeder) -> None:
    wal = feeder.folder / f"{storage.FILE_NAME}-wal"
    sizes = []
    for _ in range(4):
        feeder.do(kv.Put("a", bytes(500_000)))
        feeder.machine.checkpoint()
        sizes.append(wal.stat().st_size)
    assert max(sizes) < 1_500_000


def test_entries_applied_during_a_sync_are_not_reported_durable(
    feeder: Feeder, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise the journal would be trimmed past them, and a power cut would lose them."""
    feeder.do(kv.Put("a", b"1"))
    sync_log = storage.sync_log

    def sync_and_apply_more(path: Path) -> None:
        sync_log(path)
        feeder.do(kv.Put("a", b"2"))

    monkeypatch.setattr(storage, "sync_log", sync_and_apply_more)
    assert feeder.machine.sync() == 1


def test_damage_is_reported_per_table(tmp_path: Path) -> None:
    machine = Feeder(tmp_path)
    machine.do(*(kv.Put(f"k{number}", bytes(500)) for number in range(200)))
    assert "kv" in machine.machine.tables()
    assert not [table for table in machine.machine.tables() if machine.machine.damage(table)]
    machine.close()
    path = tmp_path / storage.FILE_NAME
    overwrite(path, "kv")
    found = {table: storage.damage(path, table) for table in storage.tables(path)}
    assert found["members"] is None
    assert "the table 'kv' in state.sqlite3 is damaged" in (found["kv"] or "")


@pytest.mark.parametrize("table", ["requests", "tallies"])
def test_damage_found_at_startup_raises_startup_error(tmp_path: Path, table: str) -> None:
    """If the state came from a snapshot, the error is the repairable StateIncomplete."""
    fed = Feeder(tmp_path)
    fed.do(kv.Put("a", b"1"))
    fed.close()
    path = tmp_path / storage.FILE_NAME
    overwrite(path, table)
    with pytest.raises(StartupError, match=r"the state in .* is damaged: .* malformed; move") as caught:
        Machine(tmp_path)
    assert not isinstance(caught.value, StateIncomplete)
    path.rename(tmp_path / "state-1.sqlite3")
    with pytest.raises(StateIncomplete, match="extracted again"):
        Machine(tmp_path)


@pytest.mark.parametrize(("offset", "size"), [(0, 100), (100, 3_000)])
def test_damaged_header_or_schema_table_is_detected(tmp_path: Path, offset: int, size: int) -> None:
    Machine(tmp_path).close()
    path = tmp_path / storage.FILE_NAME
    with path.open("r+b") as file:
        file.seek(offset)
        file.write(b"\xa5" * size)
    [table] = storage.tables(path)
    assert "the table 'sqlite_schema' in state.sqlite3 is damaged" in (storage.damage(path, table) or "")


def test_state_with_an_unsupported_level_is_rejected(feeder: Feeder) -> None:
    """This happens when a member is downgraded after the cluster enabled a higher level."""
    feeder.machine.close()
    path = feeder.folder / storage.FILE_NAME
    db = sqlite3.connect(path)
    db.execute("UPDATE tallies SET value = ? WHERE name = 'cluster.level'", (LEVEL + 1,))
    db.commit()
    with pytest.raises(StartupError, match=f"supports up to {LEVEL}"):
        Machine(feeder.folder)
    db.execute("UPDATE tallies SET value = 0 WHERE name = 'cluster.level'")
    db.commit()
    db.close()
    feeder.reopen()
