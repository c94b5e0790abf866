"""Only a thread restarts the write-ahead log, and the event loop never waits for it."""

import asyncio
import errno
import os
import threading
import time

import pytest

from raftos.common import system
from raftos.node import checkpoints
from raftos.node.writeback import Writeback
from raftos.state import db_files, storage
from raftos.state.command import encode_request, is_ok, new_request_id
from raftos.state.domains import kv
from tests.unit.consensus.driver_harness import leading
from tests.unit.node.write_ahead_log import wal_header

pytestmark = pytest.mark.real_time


async def put(driver):
    request = encode_request(new_request_id(driver.cluster_time_ms()), kv.Put("a", bytes(100_000)))
    [result] = await driver.propose([request], time.monotonic() + 10)
    assert is_ok(result)


@pytest.mark.parametrize("is_due", [False, True])
async def test_commit_after_a_checkpoint_does_not_restart_the_wal(tmp_path, monkeypatch, is_due):
    monkeypatch.setattr(checkpoints, "RESTART_BYTES", 0)
    monkeypatch.setattr(checkpoints, "QUICK_S", 3600 if is_due else 0)
    async with leading(tmp_path) as (driver, machine):
        await put(driver)
        machine.save()
        before = wal_header(machine)
        await checkpoints.checkpoint(machine)
        after = wal_header(machine)
        await put(driver)
        machine.save()
        assert (after != before) == is_due
        assert wal_header(machine) == after


async def test_write_waits_for_a_slow_restart_and_the_member_stays_healthy(tmp_path, monkeypatch):
    def hold_the_lock(_db, guard):
        with guard:
            guard.execute("BEGIN IMMEDIATE")
            locked.set()
            may_end.wait(30)

    locked, may_end = threading.Event(), threading.Event()
    monkeypatch.setattr(storage, "WAL_KEEP_BYTES", 50_000)
    monkeypatch.setattr(storage, "_move_rest", hold_the_lock)
    async with leading(tmp_path) as (driver, machine):
        await put(driver)
        running = asyncio.create_task(checkpoints.checkpoint(machine))
        try:
            assert await asyncio.to_thread(locked.wait, 30)
            writing = asyncio.create_task(put(driver))
            while driver.status().commit_index == machine.applied_index:  # noqa: ASYNC110
                await asyncio.sleep(0.01)
            assert driver.status().trouble is None
        finally:
            may_end.set()
        await asyncio.gather(running, writing)


async def test_wal_is_bounded_although_writes_never_stop(tmp_path, monkeypatch):
    async def write_forever():
        while True:
            await put(driver)

    monkeypatch.setattr(storage, "WAL_KEEP_BYTES", 50_000)
    async with leading(tmp_path) as (driver, machine):
        await put(driver)
        writing, before = asyncio.create_task(write_forever()), wal_header(machine)
        await checkpoints.checkpoint(machine)
        assert writing.cancel()
        assert wal_header(machine) != before


@pytest.mark.parametrize("may_be_evicted", [False, True])
async def test_old_frames_are_discarded_if_they_may_have_left_the_cache(
    tmp_path, monkeypatch, may_be_evicted
):
    monkeypatch.setattr(checkpoints, "OLD_FRAMES_BYTES", 50_000)
    monkeypatch.setattr(checkpoints, "QUICK_S", 0)
    async with leading(tmp_path) as (driver, machine):
        await put(driver)
        machine.save()
        machine.checkpoint(restart=True)
        await checkpoints.checkpoint(machine, may_be_evicted=may_be_evicted)
        assert (machine.wal_bytes < 50_000) == may_be_evicted


async def test_checkpoint_in_steps_restarts_the_wal_although_writes_never_stop(tmp_path):
    async def write_forever():
        while True:
            await put(driver)

    async with leading(tmp_path) as (driver, machine):
        await put(driver)
        writing, before = asyncio.create_task(write_forever()), wal_header(machine)
        await checkpoints.checkpoint_in_steps(machine, Writeback(machine))
        assert writing.cancel()
        assert wal_header(machine) != before
        machine.check()


async def test_used_size_of_the_wal_ignores_old_frames(tmp_path):
    async with leading(tmp_path) as (driver, machine):
        await put(driver)
        machine.save()
        assert machine.wal_used_bytes() == machine.wal_bytes - storage.WAL_HEADER_BYTES
        machine.checkpoint(restart=True)
        assert machine.wal_bytes > 100_000
        assert machine.wal_used_bytes() == storage.FRAME_HEADER_BYTES + 4096


@pytest.mark.parametrize("suffix", ["", "-wal"])
async def test_write_error_in_a_step_keeps_the_wal(tmp_path, monkeypatch, suffix):
    """SQLite's later sync would not report the error, and the restart would discard the only good pages."""
    async with leading(tmp_path) as (driver, machine):
        await put(driver)
        machine.save()
        before = wal_header(machine)
        failing = db_files.beside(db_files.current_file(machine.folder), suffix).stat().st_ino
        monkeypatch.setattr(
            system, "_sync_file_range", lambda fd, *_: errno.EIO if os.fstat(fd).st_ino == failing else 0
        )
        with pytest.raises(storage.CannotApply, match="Input/output error"):
            await checkpoints.checkpoint_in_steps(machine, Writeback(machine))
        with pytest.raises(storage.CannotApply, match="Input/output error"):
            machine.checkpoint(restart=True)
        assert wal_header(machine) == before
