"""Writeback reaches the large files, keeps SQLite's locks, and retains no deleted file."""

import os
import subprocess
import sys
from contextlib import closing

import psutil
import pytest

from raftos.node import writeback
from raftos.state import db_files
from raftos.state.domains import kv
from tests.unit.state.feeder import Feeder

pytestmark = pytest.mark.real_time

LOCK = "import fcntl, sys; fcntl.lockf(open(sys.argv[1], 'r+'), fcntl.LOCK_EX | fcntl.LOCK_NB)"


@pytest.fixture
def machine(tmp_path, monkeypatch):
    monkeypatch.setattr(writeback, "LARGE_BYTES", 0)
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
    start, wait = writeback.start_writeback, writeback.write_back
    monkeypatch.setattr(writeback, "start_writeback", lambda fd, *at: note(fd) or start(fd, *at))
    monkeypatch.setattr(writeback, "write_back", lambda fd, *at: note(fd) or wait(fd, *at))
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
