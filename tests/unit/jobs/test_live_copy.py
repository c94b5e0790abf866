"""The periodic copy of `--auto-checkpoint` is a state that the directories have had."""

import mmap
import os
import resource
import shutil
import sqlite3
import subprocess
import sys
import time
from contextlib import closing, contextmanager, suppress
from pathlib import Path

import pytest

from raftos.launcher import index, live_copy, snapshot
from raftos.launcher.files import listing_of
from raftos.launcher.packing import Packer
from raftos.launcher.rereading import Witnesses
from raftos.launcher.snapshot import BusyError
from tests.trees import read, write
from tests.unit.jobs.attempts import FileStore, start_attempt, stored
from tests.waiting import wait_until

pytestmark = pytest.mark.usefixtures("project")


def overwrite_unnoticed(path, text):
    """Write as `mmap` can, without a change of size or time."""
    before = Path(path).stat()
    with Path(path).open("r+") as file:
        file.write(text)
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))


def test_periodic_copy_notices_a_write_without_a_new_time(monkeypatch):
    monkeypatch.setenv("RAFTOS_CHECKPOINT_INTERVAL_S", "0.1")
    store = FileStore()
    checkpoint = start_attempt(store, 1, is_automatic=True)
    try:
        write({"1/checkpoint/state": "1"})
        wait_until("it is stored", lambda: stored(store, 1) == {"checkpoint/state": "1"})
        overwrite_unnoticed("1/checkpoint/state", "2")
        wait_until("the write is stored", lambda: stored(store, 1) == {"checkpoint/state": "2"})
    finally:
        checkpoint.stop()


def copy_of():
    """Make a periodic copy of `checkpoint`, and restore it in `copy`."""

    def download(number, file):
        file.write(packer.new_packs[number].read_bytes())

    for name in ("copy", "packs"):
        shutil.rmtree(name, ignore_errors=True)
        Path(name).mkdir()
    found = index.new_index("", 0)
    packer = Packer(found, index.new_index("", 0), Path("packs"), Witnesses())
    with live_copy.copied_snapshot(Path.cwd(), {}, lambda: False) as copied:
        packer.pack(copied, stamped=())
    index.restore(index.encode(found), Path("copy"), download)
    return Path("copy/checkpoint")


def after_each_copy(monkeypatch, *changes):
    """Make one of these changes each time that the end of a file has been copied."""

    def send_then_change(*arguments):
        sent_bytes = sendfile(*arguments)
        if not sent_bytes and left:
            left.pop(0)()
        return sent_bytes

    left = list(changes)
    sendfile = os.sendfile
    monkeypatch.setattr(os, "sendfile", send_then_change)


@pytest.fixture(params=["held", "no descriptors"])
def _descriptors(request, monkeypatch):
    if request.param != "held":
        limit = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
        monkeypatch.setattr(snapshot, "RESERVED_DESCRIPTORS", limit)


@pytest.mark.usefixtures("_descriptors")
@pytest.mark.parametrize(
    "change",
    [
        lambda: Path("checkpoint/a").write_text("new and longer"),
        lambda: Path("checkpoint/a").write_text("n"),
        lambda: overwrite_unnoticed("checkpoint/a", "new"),
        lambda: Path("checkpoint/a").rename("checkpoint/b"),
        lambda: Path("checkpoint/a").unlink(),
        lambda: write({"checkpoint/sub/b": "2"}),
    ],
    ids=["grown", "shrunk", "overwritten", "renamed", "deleted", "added"],
)
def test_copy_follows_a_change(monkeypatch, change):
    write({"checkpoint/a": "old"})
    Path("checkpoint/empty").mkdir()
    after_each_copy(monkeypatch, change)
    assert read(copy_of()) == read("checkpoint")
    assert listing_of(Path("copy/checkpoint")) == listing_of(Path("checkpoint"))


def test_copy_is_postponed_while_every_scan_misses_a_renamed_file(monkeypatch):
    @contextmanager
    def rename_during(path):
        [old] = Path("checkpoint").glob("state-*")
        number = int(old.name.removeprefix("state-")) + 1
        old.rename("moving")
        with scandir(path) as entries:
            yield entries
        Path("moving").rename(f"checkpoint/state-{number}")
        os.utime("checkpoint", (number, number))

    scandir = os.scandir
    write({"checkpoint/state-0": "1", "checkpoint/other": "2"})
    live = Path("checkpoint").absolute()
    monkeypatch.setattr(os, "scandir", lambda path: rename_during(path) if path == live else scandir(path))
    with pytest.raises(BusyError):
        copy_of()


def test_copy_is_postponed_while_a_file_is_rewritten(monkeypatch):
    write({"checkpoint/a": "0"})
    after_each_copy(
        monkeypatch, *(lambda n=n: overwrite_unnoticed("checkpoint/a", str(n)) for n in range(1, 10))
    )
    descriptors = len(list(Path("/proc/self/fd").iterdir()))
    with pytest.raises(BusyError, match="'checkpoint/a'"):
        copy_of()
    assert len(list(Path("/proc/self/fd").iterdir())) == descriptors
    assert not Path("checkpoint.snapshot").exists()


def test_held_snapshot_outlasts_a_rename():
    write({"checkpoint/a": "old"})
    with snapshot.held_snapshot(Path(), {}) as held:
        write({"checkpoint/new": "newer"})
        Path("checkpoint/new").replace("checkpoint/a")
        assert held.contents["checkpoint/a"].read_text() == "old"


def test_copy_of_a_sparse_file_reads_and_writes_no_hole():
    write({"checkpoint/sparse": "data"})
    os.truncate("checkpoint/sparse", 1 << 40)
    with live_copy.copied_snapshot(Path(), {}, lambda: False) as copied:
        status = copied.contents["checkpoint/sparse"].stat()
    assert (status.st_size, status.st_blocks < 1000) == (1 << 40, True)


def test_periodic_copy_has_the_outputs_and_changes_no_ctime(monkeypatch):
    """GNU tar fails if the ctime of a file changes while it is read."""
    monkeypatch.setenv("RAFTOS_CHECKPOINT_INTERVAL_S", "0.1")
    write({"model": "1"})
    store = FileStore()
    checkpoint = start_attempt(store, 1, is_automatic=True)
    Path("model").rename("1/output/model")
    changed_ns = Path("1/output/model").stat().st_ctime_ns
    wait_until("it is stored", lambda: stored(store, 1) == {"output/model": "1"})
    checkpoint.stop()
    assert Path("1/output/model").stat().st_ctime_ns == changed_ns


def test_wasted_copy_is_followed_by_as_long_a_wait_and_its_file_is_named(monkeypatch, capsys):
    def waste(*_):
        starts_s.append(time.monotonic())
        time.sleep(0.2)
        raise BusyError("run é.log")

    starts_s = []
    monkeypatch.setenv("RAFTOS_CHECKPOINT_INTERVAL_S", "0.1")
    monkeypatch.setattr("raftos.launcher.checkpoint.RETRY_S", 0.01)
    monkeypatch.setattr(live_copy, "copied_snapshot", waste)
    checkpoint = start_attempt(FileStore(), 1, is_automatic=True)
    write({"1/checkpoint/state": "1"})
    wait_until("it has tried twice", lambda: len(starts_s) > 1)
    checkpoint.stop()
    assert starts_s[1] - starts_s[0] >= 0.4
    assert "'run é.log' changes faster" in capsys.readouterr().err


DATABASE = """
import random, sqlite3, sys, time
db = sqlite3.connect("db")
db.execute(f"PRAGMA journal_mode = {sys.argv[1]}")
db.execute("PRAGMA synchronous = OFF")
# The files stay small, so that even a busy machine copies one between two writes.
db.execute("PRAGMA wal_autocheckpoint = 100")
db.executescript("CREATE TABLE accounts (amount); CREATE TABLE moves (key); CREATE INDEX keys ON moves (key)")
db.executemany("INSERT INTO accounts VALUES (?)", [[0]] * 20_000)
db.commit()
print(flush=True)
random.seed(1)
while True:
    for amount in (1, -1):
        account = random.randint(1, 20_000)
        db.execute("UPDATE accounts SET amount = amount + ? WHERE rowid = ?", (amount, account))
    db.execute("INSERT INTO moves VALUES (?)", [random.randbytes(500)])
    db.execute("DELETE FROM moves WHERE rowid < last_insert_rowid() - 200")
    db.commit()
    time.sleep(random.expovariate(200))
"""
LOGS = """
import itertools, time
logs = [open(name, "ab", 0) for name in "abc"]
print(flush=True)
for number in itertools.count():
    for log in logs:
        log.write(b"%9d\\n" % number)
    time.sleep(0.0005)
"""
MAPPED = """
import itertools, mmap, random, time
with open("pages", "w+b") as file:
    file.truncate(256 * mmap.PAGESIZE)
    pages = mmap.mmap(file.fileno(), 0)
print(flush=True)
random.seed(1)
for number in itertools.count(1):
    for page in range(256):
        pages[page * mmap.PAGESIZE] = number % 256
    time.sleep(random.expovariate(200))
"""


def check_database(copy):
    with closing(sqlite3.connect(copy / "db")) as db:
        assert db.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
        assert db.execute("SELECT sum(amount) FROM accounts").fetchone() == (0,)


def check_logs(copy):
    logs = [(copy / name).read_bytes() for name in "abc"]
    assert logs[0].split() == [b"%d" % number for number in range(len(logs[0]) // 10)]
    assert logs[0].startswith(logs[1])
    assert logs[1].startswith(logs[2])
    assert len(logs[0]) - len(logs[2]) <= 10


def check_pages(copy):
    numbers = (copy / "pages").read_bytes()[:: mmap.PAGESIZE]
    behind = [(numbers[0] - number) % 256 for number in numbers]
    assert behind == sorted(behind)
    assert behind[-1] <= 1


@contextmanager
def writing(program, *arguments):
    Path("checkpoint").mkdir()
    command = [sys.executable, "-Sc", program, *arguments]
    with subprocess.Popen(command, cwd="checkpoint", stdout=subprocess.PIPE) as writer:
        try:
            assert writer.stdout.readline()
            yield
            assert writer.poll() is None
        finally:
            writer.kill()


@pytest.mark.nightly
@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    ("writer", "check"),
    [
        ((DATABASE, "DELETE"), check_database),
        ((DATABASE, "WAL"), check_database),
        ((LOGS,), check_logs),
        ((MAPPED,), check_pages),
    ],
    ids=["journal", "wal", "logs", "mmap"],
)
def test_hundred_copies_are_states_that_a_crash_could_leave(writer, check):
    def has_checked_all():
        with suppress(BusyError):
            copies.append(copy_of())
            check(copies[-1])
        return len(copies) == 100

    copies = []
    with writing(*writer):
        wait_until("100 copies are checked", has_checked_all, 240)
