"""What `--crash-safe` stores, and how both rules copy a directory that is in use."""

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

from raftos.launcher import archive, live_copy, snapshot
from raftos.launcher.files import listing_of
from raftos.launcher.snapshot import BusyError
from tests.trees import read, write
from tests.unit.jobs.attempts import FileStore, start_attempt, stored
from tests.waiting import wait_until

pytestmark = pytest.mark.usefixtures("project")


@pytest.mark.parametrize("is_crash_safe", [False, True])
def test_only_a_crash_safe_checkpoint_is_stored_after_a_kill(is_crash_safe, capsys):
    store = FileStore()
    checkpoint = start_attempt(store, 1, is_crash_safe=is_crash_safe)
    write({"1/state": "1"})
    checkpoint.ending.note_memory_kill()
    checkpoint.stop(store=True)
    assert stored(store, 1) == ({"state": "1"} if is_crash_safe else {})
    assert ("--crash-safe" in capsys.readouterr().err) != is_crash_safe


@pytest.mark.parametrize("is_crash_safe", [False, True])
@pytest.mark.parametrize("deleted", ["2/state", "2"])
def test_only_a_crash_safe_checkpoint_resumes_empty(is_crash_safe, deleted, capsys):
    store = FileStore()
    first = start_attempt(store, 1, is_crash_safe=is_crash_safe, resumes_outputs=True)
    write({"1/state": "unusable", "out/a": "1"})
    first.stop(store=True)
    shutil.rmtree("out")
    second = start_attempt(store, 2, is_crash_safe=is_crash_safe, resumes_outputs=True)
    subprocess.run(["rm", "-r", deleted], check=True)
    second.stop(store=True)
    assert ("--crash-safe" in capsys.readouterr().err) != is_crash_safe
    shutil.rmtree("out")
    start_attempt(store, 3, is_crash_safe=is_crash_safe, resumes_outputs=True).stop(store=False)
    assert read("3") == ({} if is_crash_safe else {"state": "unusable"})
    assert Path("out/a").exists() != is_crash_safe
    assert stored(store, 1)["state"] == "unusable"


def overwrite_unnoticed(path, text):
    """Write as `mmap` can, without a change of size or time."""
    before = Path(path).stat()
    with Path(path).open("r+") as file:
        file.write(text)
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))


@pytest.mark.parametrize("text", ["1", "2"])
def test_contents_decide_whether_a_crash_safe_checkpoint_has_changed(text):
    store = FileStore()
    first = start_attempt(store, 1, is_crash_safe=True)
    write({"1/state": "1"})
    first.stop(store=True)
    second = start_attempt(store, 2, is_crash_safe=True)
    overwrite_unnoticed("2/state", text)
    second.stop(store=True)
    assert stored(store, 2) == ({"state": "2"} if text == "2" else {})


def test_periodic_copy_notices_a_write_without_a_new_time(monkeypatch):
    monkeypatch.setenv("RAFTOS_CHECKPOINT_INTERVAL_S", "0.1")
    store = FileStore()
    checkpoint = start_attempt(store, 1, is_crash_safe=True)
    try:
        write({"1/state": "1"})
        wait_until("it is stored", lambda: stored(store, 1) == {"state": "1"})
        overwrite_unnoticed("1/state", "2")
        wait_until("the write is stored", lambda: stored(store, 1) == {"state": "2"})
    finally:
        checkpoint.stop(store=False)


def copy_of(directory):
    """Make a periodic copy, and unpack it into `copy`."""
    with live_copy.copied_snapshot(Path(directory).absolute(), lambda: False) as copied:
        archive.pack(copied, Path("copy.tar"), archive.Header())
    shutil.rmtree("copy", ignore_errors=True)
    archive.unpack(Path("copy.tar"), Path("copy"), Path("out"))
    return Path("copy")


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
        lambda: Path("live/a").write_text("new and longer"),
        lambda: Path("live/a").write_text("n"),
        lambda: overwrite_unnoticed("live/a", "new"),
        lambda: Path("live/a").rename("live/b"),
        lambda: Path("live/a").unlink(),
        lambda: write({"live/sub/b": "2"}),
    ],
    ids=["grown", "shrunk", "overwritten", "renamed", "deleted", "added"],
)
def test_copy_follows_a_change(monkeypatch, change):
    write({"live/a": "old"})
    Path("live/empty").mkdir()
    after_each_copy(monkeypatch, change)
    assert read(copy_of("live")) == read("live")
    assert listing_of(Path("copy")) == listing_of(Path("live"))


def test_copy_is_postponed_while_every_scan_misses_a_renamed_file(monkeypatch):
    @contextmanager
    def rename_during(path):
        [old] = Path("live").glob("state-*")
        number = int(old.name.removeprefix("state-")) + 1
        old.rename("moving")
        with scandir(path) as entries:
            yield entries
        Path("moving").rename(f"live/state-{number}")
        os.utime("live", (number, number))

    scandir = os.scandir
    write({"live/state-0": "1", "live/other": "2"})
    live = Path("live").absolute()
    monkeypatch.setattr(os, "scandir", lambda path: rename_during(path) if path == live else scandir(path))
    with pytest.raises(BusyError):
        copy_of("live")


def test_copy_is_postponed_while_a_file_is_rewritten(monkeypatch):
    write({"live/a": "0"})
    after_each_copy(monkeypatch, *(lambda n=n: overwrite_unnoticed("live/a", str(n)) for n in range(1, 10)))
    descriptors = len(list(Path("/proc/self/fd").iterdir()))
    with pytest.raises(BusyError, match="'a'"):
        copy_of("live")
    assert len(list(Path("/proc/self/fd").iterdir())) == descriptors
    assert not Path("live.snapshot").exists()


@pytest.mark.usefixtures("_descriptors")
def test_held_snapshot_outlasts_a_rename():
    write({"live/a": "old"})
    with snapshot.held_snapshot(Path("live"), listing_of(Path("live"))) as held:
        write({"live/new": "newer"})
        Path("live/new").replace("live/a")
        held.require_unchanged()
        assert held.contents["a"].read_text() == "old"


@pytest.mark.parametrize("is_crash_safe", [False, True])
def test_periodic_copy_changes_no_ctime(monkeypatch, is_crash_safe):
    """GNU tar fails if the ctime of a file changes while it is read."""
    monkeypatch.setenv("RAFTOS_CHECKPOINT_INTERVAL_S", "0.1")
    monkeypatch.setattr("raftos.launcher.checkpoint.SETTLE_S", 0.01)
    write({"model": "1"})
    store = FileStore()
    checkpoint = start_attempt(store, 1, is_crash_safe=is_crash_safe)
    Path("model").rename("1/model")
    changed_ns = Path("1/model").stat().st_ctime_ns
    wait_until("it is stored", lambda: stored(store, 1))
    checkpoint.stop(store=False)
    assert Path("1/model").stat().st_ctime_ns == changed_ns


def test_wasted_pack_is_followed_by_as_long_a_wait(monkeypatch):
    def waste(*_):
        starts_s.append(time.monotonic())
        time.sleep(0.2)
        raise BusyError("state")

    starts_s = []
    monkeypatch.setenv("RAFTOS_CHECKPOINT_INTERVAL_S", "0.1")
    monkeypatch.setattr("raftos.launcher.checkpoint.SETTLE_S", 0.01)
    monkeypatch.setattr(archive, "pack", waste)
    checkpoint = start_attempt(FileStore(), 1)
    write({"1/state": "1"})
    wait_until("it has packed twice", lambda: len(starts_s) > 1)
    checkpoint.stop(store=False)
    assert starts_s[1] - starts_s[0] >= 0.4


DATABASE = """
import random, sqlite3, sys, time
db = sqlite3.connect("db")
db.execute(f"PRAGMA journal_mode = {sys.argv[1]}")
db.execute("PRAGMA synchronous = OFF")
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
    Path("live").mkdir()
    command = [sys.executable, "-Sc", program, *arguments]
    with subprocess.Popen(command, cwd="live", stdout=subprocess.PIPE) as writer:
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
            copies.append(copy_of("live"))
            check(copies[-1])
        return len(copies) == 100

    copies = []
    with writing(*writer):
        wait_until("100 copies are checked", has_checked_all, 240)
