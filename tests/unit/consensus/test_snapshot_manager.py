"""The snapshot manager: creating and installing snapshots, compacting the log, and handling failures."""

from __future__ import annotations

import asyncio
import os
import threading
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec
import pytest

from raftos.consensus.configuration import Configuration, encode
from raftos.consensus.driver import Driver
from raftos.consensus.raft.guard import NO_OP
from raftos.consensus.raft.messages import SnapshotWanted
from raftos.consensus.snapshots import CorruptSnapshot, Header, Stored, read_header
from raftos.consensus.snapshots.manager import RETRY_S, Policy, SnapshotManager
from raftos.consensus.snapshots.worker import Worker
from raftos.consensus.startup import Opened
from raftos.errors import NotReady, RaftosError, StartupError
from raftos.state.machine import CannotApply
from tests.unit.consensus import data_folders
from tests.unit.consensus.driver_harness import config, opened
from tests.unit.consensus.snapshot_harness import (
    KIB,
    Running,
    SynchronousIo,
    following,
    replica_of,
    run,
    trimming,
)
from tests.waiting import until


@pytest.mark.slow
def test_log_growth_triggers_a_snapshot_and_compaction(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with Running(tmp_path) as member:
            journal = member.parts.journal
            await member.write(100)
            await until(lambda: journal.first_index > 1)
            newest = member.snapshots.newest
            assert newest is not None
            assert journal.first_index <= newest.header.index + 1
            kept_bytes = journal.bytes_since(journal.first_index - 1)
            assert kept_bytes >= 32 * KIB, "a tail is retained for briefly offline followers"
            max_files = (32 + 64) // 16 + 2  # The tail, the allowed growth and two partial segments.
            await member.write(300)
            await until(lambda: len(member.snapshots.all()) == 2)
            await until(lambda: len(list((tmp_path / "journal").iterdir())) <= max_files)
        async with Running(tmp_path) as member:
            assert member.parts.machine.revision == 400
            await member.write(1)

    run(scenario())


def test_small_log_triggers_no_snapshot(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with Running(tmp_path) as member:
            await member.write(5)
            await asyncio.sleep(0.3)
            assert member.snapshots.newest is None

    run(scenario())


def test_periodic_snapshot_is_created_only_after_changes(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with Running(tmp_path, snapshot_interval_ms=100) as member:
            await member.write(5)
            index = member.parts.machine.applied_index
            await until(lambda: (newest := member.snapshots.newest) and newest.header.index == index)
            newest = member.snapshots.newest
            await asyncio.sleep(0.4)
            assert member.snapshots.newest == newest

    run(scenario())


def test_requested_snapshot_includes_all_applied_entries(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with Running(tmp_path) as member:
            await member.write(7)
            applied = member.parts.machine.applied_index
            with await member.driver.snapshot(time.monotonic() + 5) as held:
                assert held.index >= applied
                whole = held.read(0, held.size_bytes)
                (tmp_path / "file").write_bytes(whole)
                assert read_header(tmp_path / "file").index == held.index
                assert len(whole) == held.size_bytes
            again = await member.driver.snapshot(time.monotonic() + 5)
            assert again.index == held.index, "nothing has changed, so it is the same one"

    run(scenario())


def test_snapshot_timeout_raises_not_ready(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with Running(tmp_path) as member:
            await member.write(1)
            with pytest.raises(NotReady, match="timed out"):
                await member.driver.snapshot(time.monotonic())

    run(scenario())


def test_failed_snapshot_does_not_block_writes(tmp_path: Path) -> None:
    """The snapshot is retried later, and the log grows until then."""

    async def scenario() -> None:
        async with Running(tmp_path) as member:

            def full(*_: object) -> Stored:
                raise NotReady("cannot write a snapshot: No space left on device; free some space")

            write, member.snapshots.write = member.snapshots.write, full  # type: ignore[method-assign,assignment]
            await member.write(150)
            with suppress(RaftosError):
                await member.driver.snapshot(time.monotonic() + 5)
            assert member.snapshots.newest is None
            assert member.parts.journal.first_index == 1
            member.snapshots.write = write  # type: ignore[method-assign]
            member.driver.snapshot_manager._not_before = 0.0
            await member.write(1)
            await until(lambda: member.parts.journal.first_index > 1)

    run(scenario())


async def test_worker_thread_does_not_preempt_the_loop_but_keeps_its_priority() -> None:
    results: list[object] = []
    worker = Worker(results.append)
    worker.work(lambda: (os.sched_getscheduler(0), os.nice(0)), results.append)
    await until(lambda: results)
    await worker.stop()
    assert results == [(os.SCHED_BATCH, os.nice(0))]


def test_worker_returns_disk_errors_and_reports_bugs_separately() -> None:
    async def scenario() -> None:
        bugs: list[Exception] = []
        worker = Worker(bugs.append)
        results: list[object] = []

        def fails(error: Exception) -> Callable[[], None]:
            def job() -> None:
                raise error

            return job

        for error in (CannotApply("full"), OSError("gone"), NotReady("later")):
            worker.work(fails(error), results.append)
        worker.work(fails(KeyError("bug")), results.append)
        worker.work(lambda: 7, results.append)
        async with asyncio.timeout(5):
            while len(results) < 4:  # noqa: ASYNC110 - polling is simplest here
                await asyncio.sleep(0.001)
        assert [type(each) for each in results] == [NotReady, NotReady, NotReady, int]
        assert [type(bug) for bug in bugs] == [KeyError]
        await worker.stop()
        worker.work(lambda: 8, results.append)
        assert len(results) == 4

    run(scenario())


def test_snapshot_failure_after_the_caller_timed_out_does_not_stop_the_member(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with Running(tmp_path) as member:
            failed: list[bool] = []

            def full(*_: object) -> Stored:
                failed.append(True)
                raise NotReady("cannot write a snapshot: No space left on device; free some space")

            await member.write(1)
            member.snapshots.write = full  # type: ignore[method-assign,assignment]
            with pytest.raises(NotReady, match="timed out"):
                await member.driver.snapshot(time.monotonic())
            await until(lambda: failed and not member.driver.snapshot_manager._creating)
            assert not member.driver.failed.done()
            await member.write(1)

    run(scenario())


def test_member_with_corrupt_state_rejects_snapshot_requests(tmp_path: Path) -> None:
    """The corrupt state would be retained, sent to other members and trusted at the next start."""

    async def scenario() -> None:
        async with Running(tmp_path) as member:
            await member.write(1)
            member.driver.distrust("its state differs")
            with pytest.raises(NotReady, match="its state differs"):
                await member.driver.snapshot(time.monotonic() + 5)
            assert member.snapshots.newest is None

    run(scenario())


def test_snapshot_is_discarded_if_corruption_is_found_during_the_copy(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with Running(tmp_path) as member:
            await member.write(5)
            waiting = asyncio.ensure_future(member.driver.snapshot(time.monotonic() + 5))
            await asyncio.sleep(0)
            member.driver.distrust("its state is wrong")
            with pytest.raises(NotReady, match="its state is wrong"):
                await waiting
            assert member.snapshots.newest is None
            await until(lambda: not (member.parts.machine.folder / "copy.sqlite3").exists())

    run(scenario())


def test_snapshot_is_discarded_if_corruption_is_found_during_the_write(tmp_path: Path) -> None:
    """Earlier valid snapshots are not deleted to make room for it."""

    async def scenario() -> None:
        async with Running(tmp_path, snapshot_keep=1) as member:
            await member.write(5)
            (await member.driver.snapshot(time.monotonic() + 5)).__exit__(None, None, None)
            valid = member.snapshots.newest
            await member.write(5)
            write, is_writing, may_end = member.snapshots.write, threading.Event(), threading.Event()

            def slow(header: Header, pieces: Iterable[bytes]) -> Stored:
                is_writing.set()
                may_end.wait(5)
                return write(header, pieces)

            member.snapshots.write = slow  # type: ignore[method-assign]
            waiting = asyncio.ensure_future(member.driver.snapshot(time.monotonic() + 5))
            await until(is_writing.is_set)
            member.driver.distrust("its state is wrong")
            may_end.set()
            with pytest.raises(NotReady, match="its state is wrong"):
                await waiting
            assert member.snapshots.all() == [valid]

    run(scenario())


def received(parts: Opened, folder: Path, count: int) -> Stored:
    """Store a snapshot of `count` writes as if it had been downloaded from another member."""
    [file] = data_folders.giver(folder, count).iterdir()
    incoming = parts.snapshots.incoming(file.name, file.stat().st_size)
    incoming.write(0, file.read_bytes())
    return incoming.complete()


def test_repeated_installs_respect_the_retention_count(tmp_path: Path) -> None:
    """The follower may never create a snapshot of its own, so its disk would otherwise fill up."""
    with following(tmp_path / "a") as (parts, manager, _):
        for count in (10, 20, 30, 40):
            manager._on_downloaded(received(parts, tmp_path / f"{count}", count))
        assert parts.machine.applied_index == 41
        assert [stored.header.index for stored in parts.snapshots.all()] == [41, 31]


@pytest.mark.parametrize("changes", data_folders.OTHER_VERSIONS)
def test_snapshot_of_an_incompatible_version_is_not_installed(
    tmp_path: Path, changes: dict[str, Any]
) -> None:
    """The state and the log are unchanged, and the leader's next offer can be downloaded."""
    with data_folders.opened(tmp_path / "a") as parts:
        replica = replica_of(parts.journal)
        world = SynchronousIo(parts.machine, replica)
        manager = SnapshotManager(world, parts.snapshots, parts.journal, parts.machine, replica, Policy())
        [file] = data_folders.giver(tmp_path / "b", **changes).iterdir()
        incoming = parts.snapshots.incoming(file.name, file.stat().st_size)
        incoming.write(0, file.read_bytes())
        manager._on_downloaded(incoming.complete())
        assert parts.machine.applied_index == 0
        assert parts.journal.last_index == 1
        assert not (parts.machine.folder / "incoming.sqlite3").exists()
        assert manager.snapshot_transfer._fetch is None


def test_old_log_is_deleted_once_the_install_is_durable(tmp_path: Path) -> None:
    """Otherwise the old log would be replayed at every start until the next local snapshot."""
    with data_folders.opened(tmp_path / "a") as parts:
        parts.journal._segment_bytes = KIB
        for _ in range(4):
            data_folders.fill(parts, 8)
    with following(tmp_path / "a") as (parts, manager, world):
        manager._on_downloaded(received(parts, tmp_path / "b", 50))
        manager.tick()
        assert not world.removed, "a crash may yet bring the old log back"
        write = parts.journal.take()
        assert write is not None
        parts.journal.writer.write(write)
        parts.journal.finish(write)
        manager.tick()
        assert len(world.removed) >= 3
        parts.journal.writer.remove(world.removed)
    with data_folders.opened(tmp_path / "a") as parts:
        assert parts.journal.first_index == 52
        assert parts.machine.applied_index == 51


def test_extracted_state_is_deleted_if_no_longer_needed(tmp_path: Path) -> None:
    with following(tmp_path / "a") as (parts, manager, _):
        stored = received(parts, tmp_path / "b", 30)
        path = manager._extract(stored)
        manager._replica.core.engine.installed(stored.header.index)
        manager._install(stored, path)
        assert not path.exists()
        assert parts.machine.applied_index == 0


def failing(error: RaftosError) -> Callable[..., Path]:
    def fail(*_: object) -> Path:
        raise error

    return fail


def test_failed_extraction_is_reported_and_retried(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The disk has space for the snapshot file, but not for the extracted state."""
    with following(tmp_path / "a") as (parts, manager, _):
        stored = received(parts, tmp_path / "b", 30)
        monkeypatch.setattr(
            "raftos.consensus.snapshots.manager.extract", failing(StartupError("free some space"))
        )
        manager._on_downloaded(stored)
        results = manager.trouble
        assert results == "the leader's snapshot cannot be installed: free some space"
        assert manager.snapshot_transfer._not_before == RETRY_S
        assert parts.snapshots.newest == stored
        monkeypatch.undo()
        manager._on_downloaded(stored)
        assert manager.trouble is None
        assert parts.machine.applied_index == 31


def test_snapshot_damaged_after_download_is_discarded(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with following(tmp_path / "a") as (parts, manager, _):
        monkeypatch.setattr("raftos.consensus.snapshots.manager.extract", failing(CorruptSnapshot("damaged")))
        manager._on_downloaded(received(parts, tmp_path / "b", 30))
        assert parts.snapshots.newest is None


def test_failed_install_shows_in_status_and_rejects_reads(tmp_path: Path) -> None:
    async def scenario() -> None:
        parts = opened(tmp_path)
        driver = Driver(config(tmp_path, others=["m2"]), (bytes(32),), parts)
        await driver.start()
        header = Header("test", 30, 1, b"", 0, 0, b"", 1, 1, "", 0)
        driver.snapshot_manager._on_extract_failed(Stored("", header, 1), NotReady("free some space"))
        assert driver.status().trouble == "the leader's snapshot cannot be installed: free some space"
        with pytest.raises(NotReady, match="cannot be installed"):
            await driver.read_barrier(time.monotonic() + 5)
        await driver.stop()
        parts.machine.close()

    run(scenario())


def test_joined_member_creates_no_snapshot_without_a_configuration(tmp_path: Path) -> None:
    """A follower that installed it would get a configuration without voters."""

    async def scenario() -> None:
        parts = opened(tmp_path)
        joined = msgspec.structs.replace(config(tmp_path, others=["m2"]), joined=True, snapshot_interval_ms=1)
        joined = msgspec.structs.replace(joined, voters=joined.voters[1:])
        driver = Driver(joined, (bytes(32),), parts)
        parts.journal.append(bytes((NO_OP,)), 1, 0)
        parts.machine.apply([(1, b"")])
        await driver.start()
        await asyncio.sleep(0.2)
        assert driver.snapshot_manager._not_before < time.monotonic(), "none was tried"
        with pytest.raises(NotReady, match="not received the membership"):
            await driver.snapshot(time.monotonic() + 5)
        assert not parts.snapshots.all()
        parts.journal.append(encode(Configuration.of("ab")), 2, 0)
        parts.machine.apply([(2, b"")])
        driver.snapshot_manager._not_before = 0.0
        (await driver.snapshot(time.monotonic() + 5)).__exit__(None, None, None)
        newest = parts.snapshots.newest
        assert newest is not None
        assert newest.header.configuration == encode(Configuration.of("ab"))
        await driver.stop()
        parts.machine.close()

    run(scenario())


def test_damaged_snapshot_is_replaced_immediately(tmp_path: Path) -> None:
    """The log has not grown, so no snapshot would otherwise be due."""

    async def scenario() -> None:
        async with Running(tmp_path, snapshot_log_bytes=2**30) as member:
            await member.write(5)
            made = await member.driver.snapshot(time.monotonic() + 5)
            made.__exit__(None, None, None)
            [file] = (member.folder / "snapshots").glob("*.snapshot")
            content = bytearray(file.read_bytes())
            content[len(content) // 2] ^= 1
            file.write_bytes(content)
            newest = member.snapshots.newest
            assert newest is not None
            request = SnapshotWanted(newest.header.index, newest.header.term, 0)
            manager = member.driver.snapshot_manager
            manager.received("b", 1, request)
            await until(lambda: manager.snapshot_transfer._serving["b"].is_sent)
            manager.received("b", 1, request)
            await until(lambda: member.snapshots.newest not in {None, newest})
            member.snapshots.check(file.name)

    run(scenario())


def test_log_is_not_compacted_before_the_state_is_durable(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise a power cut could lose state that the log no longer covers."""
    with trimming(tmp_path / "a") as (parts, manager, world):
        for _ in range(4):
            data_folders.fill(parts, 8)
        with monkeypatch.context() as patched:
            patched.setattr(parts.machine, "sync", lambda: 1)
            manager._create()
            assert parts.journal.first_index == 1
            assert world.removed == []
        manager._compact()
        assert parts.journal.first_index > 1


def test_log_is_not_compacted_beyond_the_newest_snapshot(tmp_path: Path) -> None:
    """Even if the state is durable further, followers need the log to continue from the snapshot."""
    with trimming(tmp_path / "a") as (parts, manager, _):
        data_folders.fill(parts, 8)
        manager._create()
        made = parts.snapshots.newest
        assert made is not None
        for _ in range(4):
            data_folders.fill(parts, 8)
        manager._compact()
        assert parts.journal.first_index <= made.header.index + 1


def test_log_after_a_snapshot_being_served_is_retained(tmp_path: Path) -> None:
    """Otherwise the follower would need another snapshot right after installing this one."""
    with trimming(tmp_path / "a") as (parts, manager, _):
        data_folders.fill(parts, 8)
        manager._create()
        fetched = parts.snapshots.newest
        assert fetched is not None
        manager.received("b", 1, SnapshotWanted(fetched.header.index, fetched.header.term, 0))
        for _ in range(4):
            data_folders.fill(parts, 8)
        manager._create()
        assert parts.snapshots.newest != fetched
        assert parts.journal.first_index <= fetched.header.index + 1


def test_snapshot_records_term_and_configuration_at_its_index(tmp_path: Path) -> None:
    """The log continues with an uncommitted configuration in a later term."""
    with data_folders.opened(tmp_path / "a") as parts:
        data_folders.fill(parts, 5, term=1)
    with following(tmp_path / "a") as (parts, manager, _):
        parts.journal.append(encode(Configuration.of("abcd")), 7, 2)
        manager._create()
        newest = parts.snapshots.newest
        assert newest is not None
        assert newest.header.index == 6
        assert newest.header.term == 1
        assert newest.header.configuration == b""


def test_installed_snapshot_is_offered_to_others(tmp_path: Path) -> None:
    """If this member becomes leader, no older snapshot covers the start of its log."""
    with following(tmp_path / "a") as (parts, manager, world):
        stored = received(parts, tmp_path / "b", 20)
        manager._on_downloaded(stored)
        assert world._replica.core.snapshot == (21, 1, stored.size_bytes)


def test_compacted_log_without_a_snapshot_triggers_one(tmp_path: Path) -> None:
    """Without a snapshot, a follower that needs the compacted entries could not catch up."""
    with following(tmp_path / "a") as (parts, manager, _):
        stored = received(parts, tmp_path / "b", 20)
        manager._on_downloaded(stored)
        parts.snapshots.discard(stored.name)
        manager.tick()
        assert parts.snapshots.newest is not None


def test_copy_that_an_install_overtakes_is_discarded(tmp_path: Path) -> None:
    with trimming(tmp_path / "a") as (parts, manager, _):
        copies, results = [], []
        manager._copier = lambda path, done: copies.append((parts.machine.copy_to(path), done))
        manager.request(parts.machine.applied_index, results.append)
        installed = received(parts, tmp_path / "b", 20)
        manager._on_downloaded(installed)
        [(copied, done)] = copies
        done(copied)
        assert results == parts.snapshots.all() == [installed]
        assert not (parts.machine.folder / "copy.sqlite3").exists()


def test_request_during_a_copy_gets_the_writes_since(tmp_path: Path) -> None:
    with trimming(tmp_path / "a") as (parts, manager, _):
        copies, results, indexes = [], [], []
        manager._copier = lambda path, done: copies.append((parts.machine.copy_to(path), done))
        for _ in range(2):
            data_folders.fill(parts, 3)
            indexes.append(parts.machine.applied_index)
            manager.request(indexes[-1], results.append)
        while copies:
            copied, done = copies.pop()
            done(copied)
        assert [each.header.index for each in results] == indexes
