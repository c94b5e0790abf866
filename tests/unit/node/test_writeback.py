"""Writeback reaches the large files, keeps SQLite's locks, and retains no deleted file."""

import errno
import os
import subprocess
import sys
from contextlib import closing

import psutil
import pytest

from raftos.common import system
from raftos.errors import NotReady
from raftos.member.handlers.compaction import CompactionService
from raftos.node import writeback
from raftos.state import db_files
from raftos.state.domains import kv
from raftos.state.storage import CannotApply
from tests.unit.api.harness import Api
from tests.unit.state.feeder import Feeder

pytestmark = pytest.mark.real_time

LOCK = "import fcntl, sys; fcntl.lockf(open(sys.argv[1], 'r+'), fcntl.LOCK_EX | fcntl.LOCK_NB)"


@pytest.fixture
def machine(tmp_path, monkeypatch):
    monkeypatch.setattr(writeback, "LARGE_BYTES", 0)
    monkeypatch.setattr(writeback, "LARGE_WAL_BYTES", 0)
    with closing(Feeder(tmp_path)) as state:
        state.ok(kv.Put("a", b"1"))
        state.machine.save()
        state.machine.copy_to(state.machine.folder / db_files.COPY_NAME)
        monkeypatch.setattr(type(state.machine), "has_long_reads", lambda _: True)
        yield state.machine


async def test_large_files_are_written_and_the_state_stays_locked(machine, monkeypatch):
    def note(descriptor):
        written.add(os.fstat(descriptor).st_ino)

    written, state = set(), db_files.current_file(machine.folder)
    write = system._sync_file_range
    monkeypatch.setattr(system, "_sync_file_range", lambda fd, *at: note(fd) or write(fd, *at))
    assert await writeback.Writeback(machine).run() == writeback.BUSY_S
    paths = state, db_files.beside(state, "-wal"), state.with_name(db_files.COPY_NAME)
    assert written == {each.stat().st_ino for each in paths}
    assert is_locked(state)


def is_locked(path):
    other = subprocess.run([sys.executable, "-S", "-c", LOCK, path], capture_output=True, check=False)
    return b"BlockingIOError" in other.stderr


async def test_copy_is_not_held_open(machine):
    """Once deleted, it would count as used space, and the disk guard would reject writes."""
    await writeback.Writeback(machine).run()
    assert str(machine.folder / db_files.COPY_NAME) not in {
        each.path for each in psutil.Process().open_files()
    }


async def test_replaced_state_is_closed_on_an_idle_member(machine, monkeypatch):
    job, copy = writeback.Writeback(machine), machine.folder / db_files.COPY_NAME
    replaced = db_files.put_in_place(machine.folder, copy)
    await job.run()
    before = psutil.Process().num_fds()
    replaced.unlink()
    monkeypatch.undo()
    assert await job.run() is None
    assert psutil.Process().num_fds() < before


@pytest.mark.parametrize("fits", [True, False])
async def test_missed_page_has_a_small_state_read_once_and_it_stays_locked(machine, monkeypatch, fits):
    sizes, read, state = [], os.preadv, db_files.current_file(machine.folder)
    machine.checkpoint()
    monkeypatch.setattr(os, "preadv", lambda *given: sizes.append(read(*given)))
    monkeypatch.setattr(writeback, "LARGE_BYTES", 1 << 40)
    monkeypatch.setattr(writeback, "LARGE_WAL_BYTES", 1 << 40)
    monkeypatch.setattr(writeback, "MAX_PREFETCH_BYTES", state.stat().st_size - (not fits))
    machine.disk_waits.reads = 0
    job = writeback.Writeback(machine)
    await job.run()
    assert not sizes
    for _ in range(2):
        machine.disk_waits.reads += 1
        await job.run()
    assert sum(sizes) == fits * state.stat().st_size
    assert is_locked(state)


async def test_write_error_in_the_copy_does_not_fail_the_job(machine, monkeypatch):
    monkeypatch.setattr(writeback, "LARGE_WAL_BYTES", 1 << 40)
    monkeypatch.setattr(system, "_sync_file_range", lambda *_: errno.EIO)
    assert await writeback.Writeback(machine).run() == writeback.BUSY_S
    assert not machine.sync_trouble


async def test_write_error_in_the_wal_counts_as_a_failed_sync(machine, monkeypatch):
    with monkeypatch.context() as failing:
        failing.setattr(system, "_sync_file_range", lambda *_: errno.EIO)
        await writeback.Writeback(machine).run()
    with pytest.raises(CannotApply, match="Input/output error"):
        machine.sync()


def test_write_back_raises_the_kernels_error():
    with pytest.raises(OSError, match="Bad file descriptor"):
        system.write_back(-1, 0, 1)


@pytest.mark.parametrize("code", [0, errno.ENOSYS])
async def test_compaction_writes_its_copy_in_steps_and_the_state_stays_locked(tmp_path, monkeypatch, code):
    steps, step = [], 16_384
    monkeypatch.setattr(system, "WRITE_BACK_STEP_BYTES", step)
    monkeypatch.setattr(system, "_sync_file_range", lambda *given: steps.append(given[1:3]) or code)
    async with Api(tmp_path) as api:
        await CompactionService(api.member)._replace_state()
        state = db_files.current_file(api.member.machine.folder)
        assert db_files.generation(state) == 1
        assert steps == [(offset, step) for offset in range(0, state.stat().st_size, step)]
        assert is_locked(state)


async def test_compaction_keeps_the_state_after_an_error_that_its_sync_would_miss(tmp_path, monkeypatch):
    monkeypatch.setattr(system, "_sync_file_range", lambda *_: errno.EIO)
    async with Api(tmp_path) as api:
        with pytest.raises(NotReady, match="Input/output error"):
            await CompactionService(api.member)._replace_state()
        assert [each.name for each in api.member.machine.folder.glob("*.sqlite3")] == [db_files.FIRST_NAME]
