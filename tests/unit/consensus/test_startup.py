"""Startup reconciles the journal, snapshots and state after a crash at any point; also quorum recovery."""

from __future__ import annotations

import errno
import os
import random
import shutil
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
from structlog.testing import capture_logs

from raftos import levels
from raftos.config import Config, Voter
from raftos.consensus.configuration import Configuration, decode, encode
from raftos.consensus.journal import Journal, JournalIdentity, Writer
from raftos.consensus.quorum_recovery import TERMS_AHEAD, make_sole_voter
from raftos.consensus.raft.guard import NO_OP
from raftos.consensus.snapshots import SnapshotStore
from raftos.consensus.startup import Opened, open_data, open_member, write_now
from raftos.errors import StartupError
from raftos.levels import LEVEL
from raftos.state import db_files, migrations
from raftos.state.domains.kv import Get
from raftos.state.machine import Machine
from tests.unit.consensus.data_folders import OTHER_VERSIONS, fill, giver, opened, snapshot
from tests.unit.consensus.forgetful import ForgetfulStorage, PowerCut
from tests.unit.damaging import overwrite
from tests.unit.enabling import enabled


def value(machine: Machine) -> bytes:
    reader = machine.reader()
    try:
        found: bytes = reader.query(Get(key="key")).value
    finally:
        reader.close()
    return found


def test_empty_directory_starts_a_new_member(tmp_path: Path) -> None:
    with opened(tmp_path / "a") as parts:
        assert parts.journal.last_index == parts.machine.applied_index == 0
        assert parts.snapshots.newest is None


@pytest.mark.parametrize("left", [["journal", "state"], ["state"], ["snapshots"], []], ids="+".join)
def test_missing_journal_fails_startup(tmp_path: Path, left: list[str]) -> None:
    """Even a member that has never voted has a journal file, so a missing one means data loss."""
    with opened(tmp_path / "b") as parts:
        fill(parts, 3)
        snapshot(parts, tmp_path / "b")
    with opened(tmp_path / "a"):
        pass
    open_data(tmp_path / "a", "cluster", "a", begun=True).machine.close()
    shutil.rmtree(tmp_path / "a")
    (tmp_path / "a").mkdir()
    for name in left:
        shutil.copytree(tmp_path / "b" / name, tmp_path / "a" / name)
    if "journal" in left:
        for segment in (tmp_path / "a" / "journal").iterdir():
            segment.write_bytes(b"")
    with pytest.raises(StartupError, match="is missing"):
        open_data(tmp_path / "a", "cluster", "a", begun=True)


class Interrupted(Machine):
    """A state machine that simulates a power cut when its state is about to be replaced."""

    def replace(self, incoming: Path) -> None:
        raise PowerCut


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(8))
def test_log_is_reset_only_after_the_snapshot_name_is_durable(tmp_path: Path, seed: int) -> None:
    """A process is killed between the rename and the directory sync, and the next one loses power."""
    with opened(tmp_path / "b") as parts:
        fill(parts, 30)
        stored = snapshot(parts, tmp_path / "b")
        content = parts.snapshots.read(stored.name, 0, stored.size_bytes)
    disk, snapshot_disk = ForgetfulStorage(), ForgetfulStorage()
    with from_storages(disk, snapshot_disk, tmp_path / "a") as parts:
        fill(parts, 5)
        incoming = parts.snapshots.incoming(stored.name, len(content))
        incoming.write(0, content)
        snapshot_disk.cut_after = 2
        with pytest.raises(PowerCut):
            incoming.complete()
    snapshot_disk.cut_after = None
    assert stored.name in snapshot_disk.files
    with pytest.raises(PowerCut), from_storages(disk, snapshot_disk, tmp_path / "a", Interrupted):
        pass
    choice = random.Random(seed)
    with from_storages(disk.power_cut(choice), snapshot_disk.power_cut(choice), tmp_path / "a") as parts:
        assert parts.machine.applied_index == 31


@contextmanager
def from_storages(
    disk: ForgetfulStorage, snapshot_disk: ForgetfulStorage, state: Path, kind: type[Machine] = Machine
) -> Iterator[Opened]:
    journal = Journal.open(disk, JournalIdentity("cluster", "a"))
    parts = open_member(
        journal,
        SnapshotStore(snapshot_disk, "cluster"),
        state,
        lambda folder: kind(folder, cluster_id="cluster"),
    )
    try:
        yield parts
    finally:
        parts.machine.close()


def test_downloaded_snapshot_is_installed_at_startup(tmp_path: Path) -> None:
    with opened(tmp_path / "a") as parts:
        fill(parts, 5)
    shutil.copytree(giver(tmp_path / "b"), tmp_path / "a" / "snapshots", dirs_exist_ok=True)
    for _ in range(2):
        with opened(tmp_path / "a") as parts:
            assert parts.machine.applied_index == 31
            assert parts.journal.first_index == 32
            assert parts.journal.last_index == 31
            assert parts.journal.term_at(31) == 1
            assert parts.journal.vote == "a"
            assert parts.journal.mark is not None
            assert decode(parts.journal.mark.payload) == Configuration.of("abc")
            assert value(parts.machine) == b"31"


def test_state_one_entry_behind_the_log_start_is_restored(tmp_path: Path) -> None:
    with opened(tmp_path / "a") as parts:
        fill(parts, 29)
    shutil.copytree(giver(tmp_path / "b", 30), tmp_path / "a" / "snapshots", dirs_exist_ok=True)
    with opened(tmp_path / "a") as parts:
        assert parts.machine.applied_index == parts.journal.first_index - 1 == 31


def test_conflicting_entries_are_replaced_by_the_snapshot(tmp_path: Path) -> None:
    """The entries are uncommitted and from an earlier term, although they extend past the snapshot."""
    with opened(tmp_path / "a") as parts:
        fill(parts, 5)
        for index in range(7, 40):
            parts.journal.append(bytes((NO_OP,)), index, 1)
        write = parts.journal.take()
        assert write is not None
        parts.journal.writer.write(write)
    shutil.copytree(giver(tmp_path / "b", term=2), tmp_path / "a" / "snapshots", dirs_exist_ok=True)
    with opened(tmp_path / "a") as parts:
        assert parts.journal.first_index == 32
        assert parts.journal.last_index == 31
        assert parts.journal.term == 2


def test_empty_member_starts_from_a_restored_snapshot(tmp_path: Path) -> None:
    """`raftos snapshot restore` puts only this file into the data directory."""
    (tmp_path / "a").mkdir()
    shutil.copytree(giver(tmp_path / "b", term=7), tmp_path / "a" / "snapshots")
    with opened(tmp_path / "a") as parts:
        assert parts.machine.applied_index == parts.journal.last_index == 31
        assert parts.journal.term == 7, "a term that was used is not used again"


def test_snapshot_that_matches_the_log_changes_nothing(tmp_path: Path) -> None:
    with opened(tmp_path / "a") as parts:
        fill(parts, 5)
        snapshot(parts, tmp_path / "a")
        fill(parts, 5)
    with opened(tmp_path / "a") as parts:
        assert parts.journal.first_index == 1
        assert parts.journal.last_index == 11
        assert parts.machine.applied_index == 11


def lose_state(folder: Path) -> None:
    shutil.rmtree(folder / "state")


def lose_state_and_snapshots(folder: Path) -> None:
    shutil.rmtree(folder / "state")
    shutil.rmtree(folder / "snapshots")


def trimmed(folder: Path, snapshots: Path | None = None) -> None:
    with opened(folder) as parts:
        fill(parts, 5)
    shutil.copytree(snapshots or giver(folder.with_name("giver")), folder / "snapshots", dirs_exist_ok=True)
    with opened(folder) as parts:
        fill(parts, 3)


def test_lost_state_is_restored_from_the_snapshot(tmp_path: Path) -> None:
    trimmed(tmp_path / "a")
    lose_state(tmp_path / "a")
    with opened(tmp_path / "a") as parts:
        assert parts.machine.applied_index == 31
        assert parts.journal.last_index == 34
        assert value(parts.machine) == b"31"


def test_damaged_state_that_came_from_a_snapshot_is_restored(tmp_path: Path) -> None:
    trimmed(tmp_path / "a")
    overwrite(tmp_path / "a" / "state" / "state-1.sqlite3", "requests")
    with opened(tmp_path / "a") as parts:
        assert parts.machine.applied_index == 31
        assert parts.journal.last_index == 34
        assert value(parts.machine) == b"31"


def test_snapshot_of_a_newer_feature_level_is_not_restored(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Every start of the older version fails with an error, and the newer version then recovers."""
    with opened(tmp_path / "b") as parts:
        enabled(parts.machine)
    trimmed(tmp_path / "a", giver(tmp_path / "b"))
    lose_state(tmp_path / "a")
    monkeypatch.setattr(levels, "LEVEL", LEVEL - 1)
    steps = [each._replace(level=LEVEL - 1) for each in migrations.MIGRATIONS]
    monkeypatch.setattr(migrations, "MIGRATIONS", steps)
    for _ in range(2):
        with pytest.raises(StartupError, match=f"supports up to {LEVEL - 1}"), opened(tmp_path / "a"):
            pass
    monkeypatch.undo()
    with opened(tmp_path / "a") as parts:
        assert parts.machine.applied_index == 31
        assert parts.machine.level == LEVEL


def lose_state_and_all_but_an_older_snapshot(folder: Path) -> None:
    lose_state_and_snapshots(folder)
    shutil.copytree(giver(folder.with_name("older"), 10), folder / "snapshots")


@pytest.mark.parametrize("lose", [lose_state_and_snapshots, lose_state_and_all_but_an_older_snapshot])
def test_gap_between_state_and_log_fails_startup(tmp_path: Path, lose: Callable[[Path], None]) -> None:
    trimmed(tmp_path / "a")
    lose(tmp_path / "a")
    with pytest.raises(StartupError, match="rejoin under a new id"), opened(tmp_path / "a"):
        pass


def test_a_state_beyond_the_journal_is_refused(tmp_path: Path) -> None:
    with opened(tmp_path / "a") as parts:
        fill(parts, 5)
    shutil.rmtree(tmp_path / "a" / "journal")
    with pytest.raises(StartupError, match="log entries are missing"), opened(tmp_path / "a"):
        pass


# Quorum recovery.


def config(folder: Path) -> Config:
    return Config(
        cluster="shop",
        cluster_id="cluster",
        member_id="a",
        name="n1",
        data_dir=str(folder),
        secret_file="unused",
        voters=tuple(Voter(name, name, "127.0.0.1:1", "http://127.0.0.1:1") for name in "abc"),
        peer_address="127.0.0.1:1",
        api_address="127.0.0.1:1",
    )


def test_quorum_recovery_keeps_the_log_and_removes_the_other_members(tmp_path: Path) -> None:
    folder = tmp_path / "a"
    with opened(folder) as parts:
        fill(parts, 5)
    done = make_sole_voter(folder, config(folder))
    assert done.dropped == ("b", "c")
    assert done.applied_index == 6
    with opened(folder) as parts:
        assert parts.journal.last_index == done.index == 8
        assert parts.journal.last_term == parts.journal.term == done.term == 1 + TERMS_AHEAD
        assert parts.journal.mark is not None
        alone = decode(parts.journal.mark.payload)
        assert alone.voters == ("a",)
        assert alone.removed == ("b", "c")


def test_quorum_recovery_retains_previously_removed_ids(tmp_path: Path) -> None:
    """Otherwise they could rejoin under their ids, and would not be notified of their removal."""
    folder = tmp_path / "a"
    with opened(folder) as parts:
        fill(parts, 5)
        parts.journal.append(encode(Configuration(Configuration.of("abc").peers, ("x",))), 7, 1)
        write_now(parts.journal)
    make_sole_voter(folder, config(folder))
    with opened(folder) as parts:
        assert parts.journal.mark is not None
        assert decode(parts.journal.mark.payload).removed == ("x", "b", "c")


def test_quorum_recovery_works_with_an_empty_log(tmp_path: Path) -> None:
    folder = tmp_path / "a"
    folder.mkdir()
    assert make_sole_voter(folder, config(folder)).index == 3


def test_repeated_quorum_recovery_removes_no_more_members(tmp_path: Path) -> None:
    folder = tmp_path / "a"
    folder.mkdir()
    make_sole_voter(folder, config(folder))
    assert make_sole_voter(folder, config(folder)).dropped == ()


def test_a_removed_member_cannot_be_the_sole_voter(tmp_path: Path) -> None:
    """The member would find its removal in its own log, and stop."""
    folder = tmp_path / "a"
    removed = encode(Configuration(Configuration.of("bc").peers, ("a",)))
    with opened(folder) as parts:
        fill(parts, 5)
        parts.journal.append(removed, 7, 1)
        write = parts.journal.take()
        assert write is not None
        parts.journal.writer.write(write)
    with pytest.raises(StartupError, match="was removed from the cluster"):
        make_sole_voter(folder, config(folder))
    with opened(folder) as parts:
        assert parts.journal.last_index == 7
        assert parts.journal.term == 1


def test_log_is_not_reset_to_a_damaged_snapshot(tmp_path: Path) -> None:
    with opened(tmp_path / "a") as parts:
        fill(parts, 5)
    shutil.copytree(giver(tmp_path / "b"), tmp_path / "a" / "snapshots", dirs_exist_ok=True)
    [file] = (tmp_path / "a" / "snapshots").iterdir()
    content = bytearray(file.read_bytes())
    content[len(content) // 2] ^= 1
    file.write_bytes(content)
    with pytest.raises(StartupError, match="is damaged"), opened(tmp_path / "a"):
        pass
    file.unlink()
    with opened(tmp_path / "a") as parts:
        assert parts.journal.last_index == parts.machine.applied_index == 6


@pytest.mark.parametrize("changes", OTHER_VERSIONS)
def test_log_is_not_reset_to_a_snapshot_of_an_incompatible_version(
    tmp_path: Path, changes: dict[str, Any]
) -> None:
    """A newer leader may send one during an upgrade, and the older version needs its journal to continue."""
    with opened(tmp_path / "a") as parts:
        fill(parts, 5)
    shutil.copytree(giver(tmp_path / "b", **changes), tmp_path / "a" / "snapshots", dirs_exist_ok=True)
    with pytest.raises(StartupError, match=r"run (the|a) (newer|version)"), opened(tmp_path / "a"):
        pass
    [file] = (tmp_path / "a" / "snapshots").iterdir()
    file.unlink()
    with opened(tmp_path / "a") as parts:
        assert parts.journal.last_index == parts.machine.applied_index == 6


def test_unreadable_configuration_fails_startup(tmp_path: Path) -> None:
    with opened(tmp_path / "a") as parts:
        fill(parts, 5)
        parts.journal.append(b"\x10garbage", 7, 1)
        write_now(parts.journal)
    with pytest.raises(StartupError, match="start the version that ran here"), opened(tmp_path / "a"):
        pass


# Disk errors.


@pytest.mark.parametrize("call", ["_put", "_sync"])
def test_full_disk_during_the_log_reset_raises_startup_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, call: str
) -> None:
    """The disk may fill up during the install. Startup succeeds once there is space again."""
    with opened(tmp_path / "a") as parts:
        fill(parts, 5)
    shutil.copytree(giver(tmp_path / "b"), tmp_path / "a" / "snapshots", dirs_exist_ok=True)
    with monkeypatch.context() as full:
        full.setattr(Writer, call, _full)
        with pytest.raises(StartupError, match=r"No space left.*free some space"), opened(tmp_path / "a"):
            pass
    with opened(tmp_path / "a") as parts:
        assert parts.machine.applied_index == parts.journal.last_index == 31


def test_full_disk_during_quorum_recovery_raises_startup_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Writer, "_put", _full)
    folder = tmp_path / "a"
    folder.mkdir()
    with pytest.raises(StartupError, match="may not be durable"):
        make_sole_voter(folder, config(folder))


def damage_state(folder: Path) -> None:
    [file] = (folder / "state").glob("state-*.sqlite3")
    file.write_bytes(b"")


def test_full_disk_while_restoring_the_state_raises_startup_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    trimmed(tmp_path / "a")
    damage_state(tmp_path / "a")
    with monkeypatch.context() as full:
        full.setattr(db_files, "put_in_place", _full)
        with pytest.raises(StartupError, match="free some space"), opened(tmp_path / "a"):
            pass
    with opened(tmp_path / "a") as parts:
        assert parts.machine.applied_index == 31


def test_damaged_state_and_snapshot_raise_startup_error(tmp_path: Path) -> None:
    trimmed(tmp_path / "a")
    damage_state(tmp_path / "a")
    [file] = (tmp_path / "a" / "snapshots").iterdir()
    file.write_bytes(file.read_bytes()[:-1])
    with pytest.raises(StartupError, match="the snapshot is damaged"), opened(tmp_path / "a"):
        pass


def _full(*_: object) -> None:
    raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


@pytest.mark.slow
def test_log_is_not_reset_if_the_snapshot_directory_cannot_be_synced(tmp_path, monkeypatch) -> None:
    with opened(tmp_path / "a") as parts:
        fill(parts, 5)
        snapshot(parts, tmp_path, index=30)
        monkeypatch.setattr(parts.snapshots._storage, "sync_directory", _full)
        with pytest.raises(StartupError, match="cannot sync"):
            open_member(parts.journal, parts.snapshots, tmp_path / "a/state", lambda _: parts.machine)
        assert parts.journal.first_index == 1
        assert parts.journal.last_index == 6


@pytest.mark.slow
def test_damaged_state_is_kept_if_no_snapshot_can_replace_it(tmp_path: Path) -> None:
    trimmed(tmp_path / "a")
    overwrite(state := tmp_path / "a/state/state-1.sqlite3", "requests")
    [file] = (tmp_path / "a/snapshots").iterdir()
    file.write_bytes(bytes(100))
    before = state.read_bytes()
    with capture_logs() as logs, pytest.raises(StartupError), opened(tmp_path / "a"):
        pass
    assert state.read_bytes() == before
    assert file.read_bytes() == bytes(100)
    assert file.name in [each.get("name") for each in logs]
