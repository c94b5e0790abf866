"""The next attempt gets a state that the program has declared, whole and only inside its directories."""

import contextlib
import itertools
import json
import mmap
import os
import random
import shutil
import signal
import sqlite3
import stat
import subprocess
import tarfile
import threading
import time
from io import BytesIO
from pathlib import Path

import pytest

from raftos.launcher import command, index, packing, stamps
from raftos.launcher.api import JobError, UnreachableError
from raftos.launcher.files import listing_of
from raftos.launcher.task_store import TaskStore
from tests.trees import read, write
from tests.unit.jobs.attempts import FileStore, declare, start_attempt, stored
from tests.waiting import wait_until

pytestmark = pytest.mark.usefixtures("project")
STATE = "checkpoint/state"


@pytest.fixture
def store():
    return FileStore()


@pytest.fixture
def first(store):
    checkpoint = start_attempt(store, 1)
    yield checkpoint
    checkpoint.stop()


def resumed(store, number=2):
    start_attempt(store, number).stop()
    return read(str(number))


def save(checkpoint, text):
    (checkpoint.directory / "state").write_text(text)
    declare(checkpoint)


def test_next_attempt_gets_both_directories_as_of_the_last_call(store, first, capsys):
    write({"1/output/rows": "1\n"})
    save(first, "1")
    write({f"1/{STATE}": "torn", "1/output/rows": "1\n2"})
    first.stop()
    assert not capsys.readouterr().err
    assert resumed(store) == {STATE: "1", "output/rows": "1\n"}


def test_undeclared_files_are_not_kept_and_both_remedies_are_named_once(store, monkeypatch, capsys):
    monkeypatch.setenv("RAFTOS_CHECKPOINT_INTERVAL_S", "0.1")
    checkpoint = start_attempt(store, 1)
    write({f"1/{STATE}": "1"})
    wait_until("it is marked", lambda: "/task/1/checkpoint/undeclared" in store.folders)
    checkpoint.stop()
    warning = capsys.readouterr().err
    assert warning.count("raftos-checkpoint") == warning.count("--auto-checkpoint") == 1
    assert resumed(store) == {}


def test_late_first_call_ends_the_warning(store, monkeypatch):
    monkeypatch.setenv("RAFTOS_CHECKPOINT_INTERVAL_S", "0.1")
    checkpoint = start_attempt(store, 1)
    write({f"1/{STATE}": "1"})
    wait_until("it is marked", lambda: "/task/1/checkpoint/undeclared" in store.folders)
    declare(checkpoint)
    checkpoint.stop()
    assert "/task/1/checkpoint/undeclared" not in store.folders


@pytest.mark.parametrize("deleted", [None, "2/checkpoint/state", "2/checkpoint"])
def test_automatic_job_resumes_as_it_ended(store, first, deleted):
    save(first, "1")
    second = start_attempt(store, 2, is_automatic=True)
    write({"2/output/a": "half"})
    if deleted:
        subprocess.run(["rm", "-r", deleted], check=True)
    second.stop()
    second.store_last()
    assert resumed(store, 3) == {"output/a": "half", **({} if deleted else {STATE: "1"})}


@pytest.mark.parametrize("error", [UnreachableError("outage"), JobError("denied"), SystemExit()])
@pytest.mark.parametrize("is_applied", [False, True])
def test_fault_at_any_write_leaves_a_whole_checkpoint_and_later_no_litter(error, is_applied):
    def fail(path, content):
        if next(writes) == failing:
            if is_applied:
                FileStore.put(store, path, content)
            raise error
        FileStore.put(store, path, content)

    for failing in range(5):
        store = FileStore()
        shutil.rmtree("1", ignore_errors=True)
        shutil.rmtree("2", ignore_errors=True)
        checkpoint = start_attempt(store, 1)
        write({"1/output/kept": "x" * 1000})
        save(checkpoint, "1")
        save(checkpoint, "2")
        writes = itertools.count()
        store.put = fail
        with contextlib.suppress(JobError, SystemExit):
            save(checkpoint, "3")
        is_committed = failing == 4 and is_applied
        has_only_lost_the_spare = failing == 3 and isinstance(error, JobError)
        assert stored(store, 1)[STATE] == ("3" if is_committed or has_only_lost_the_spare else "2")
        attempt = 1
        if isinstance(error, SystemExit):  # The launcher has died.
            attempt = 2
            checkpoint = start_attempt(store, 2)
        for text in "456":
            save(checkpoint, text)
        checkpoint.stop()
        assert stored(store, attempt) == {STATE: "6", "output/kept": "x" * 1000}
        assert stored(store, attempt, "spare.tar")[STATE] == "5"
        assert len({path.split("/")[5] for path in store.files if "/packs/" in path}) == 2


def test_packs_of_the_newest_checkpoint_outlast_a_copy_of_its_index(store, first):
    save(first, "1")  # The launcher dies, so `next.tar` stays.
    second = start_attempt(store, 2)
    store.quota_bytes = 0
    with pytest.raises(JobError, match="quota"):
        save(second, "2")
    assert stored(store, 1) == {STATE: "1"}


def test_quota_needs_room_for_two_and_a_full_one_leaves_the_previous(store, first):
    store.quota_bytes = 210_000
    write({"1/output/small": "lasts"})
    for letter in "abcd":
        save(first, letter * 100_000)
    with pytest.raises(JobError, match="quota"):
        save(first, "e" * 120_000)
    assert resumed(store)[STATE] == "d" * 100_000


@pytest.mark.parametrize("checks", range(4))
def test_call_whose_caller_has_died_stores_nothing(store, first, checks):
    save(first, "1")
    write({f"1/{STATE}": "2"})
    count = itertools.count()
    with pytest.raises(JobError, match="interrupted"):
        first.store_declared(lambda: next(count) >= checks)
    assert stored(store, 1) == {STATE: "1"}


def test_new_outputs_alone_do_not_replace_the_spare(store):
    for number, change in enumerate(({f"1/{STATE}": "good"}, {f"2/{STATE}": "damaged"}, {}, {}), 1):
        checkpoint = start_attempt(store, number)
        for step in "ab":
            write({**change, f"{number}/output/{number}": step})
            declare(checkpoint)
            change.clear()
        checkpoint.stop()
    assert {path for path in store.files if "/packs/" not in path} == {
        f"/task/{each}/checkpoint/files.tar" for each in (1, 4)
    }
    assert stored(store, 1)[STATE] == "good"
    assert stored(store, 4) == {STATE: "damaged", **{f"output/{each}": "b" for each in "1234"}}


def test_step_does_not_look_complete_once_its_outputs_are_deleted(store):
    store.files = {"/task/1/output": b"", "/task/1/result.json": b"null"}
    store.quota_bytes = -1
    with pytest.raises(JobError):
        TaskStore(store, "/task", 2).with_room(lambda: store.upload("/task/2/output", BytesIO()))
    assert not store.files


def test_only_changes_are_uploaded_and_holes_are_skipped(store, first):
    large = random.Random(1).randbytes(8 << 20)
    Path("1/output/large").write_bytes(large)
    with Path("1/checkpoint/sparse").open("wb") as sparse:
        sparse.truncate(1 << 40)
        os.pwrite(sparse.fileno(), b"data", (1 << 39) + 5)
    save(first, "1")
    assert store.uploaded_bytes < len(large) + 10_000
    store.uploaded_bytes = 0
    Path("1/output/large").rename("1/output/moved")
    with Path("1/output/moved").open("ab") as moved:
        moved.write(b"more")
    save(first, "2")
    assert store.uploaded_bytes < 10_000
    start_attempt(store, 2).stop()
    assert Path("2/output/moved").read_bytes() == large + b"more"
    with Path("2/checkpoint/sparse").open("rb") as sparse:
        assert os.pread(sparse.fileno(), 6, (1 << 39) + 4) == b"\0data\0"
        assert os.fstat(sparse.fileno()).st_size == 1 << 40
        assert os.fstat(sparse.fileno()).st_blocks < 1000


def test_random_changes_are_restored_and_waste_little(store, monkeypatch):
    for name, value in {"BLOCK_BYTES": 64, "PACK_BYTES": 512, "SMALL_PACK_BYTES": 128}.items():
        monkeypatch.setattr(packing, name, value)
    chance = random.Random(2)
    for number in range(1, 5):
        checkpoint = start_attempt(store, number)
        for _ in range(15):
            path = Path(str(number), chance.choice(["checkpoint", "output"]), str(chance.randrange(12)))
            path.touch()
            with path.open("r+") as file:
                file.seek(chance.randrange(600))
                file.write("".join(chance.choices("abc\0", k=chance.randrange(200))))
                if chance.random() < 0.3:
                    file.truncate()
            if chance.random() < 0.2:
                path.unlink()
            declare(checkpoint)
        checkpoint.stop()
        assert stored(store, number) == read(str(number))
        packs = json.loads(store.files[f"/task/{number}/checkpoint/files.tar"])["packs"].values()
        assert sum(each["size_bytes"] for each in packs) <= sum(map(len, read(str(number)).values())) * 4 / 3


def test_many_small_steps_do_not_pile_up_packs(store, first):
    for step in range(60):
        write({f"1/output/{step}": str(step)})
        declare(first)
    assert len(store.files) < 2 * (packing.MAX_SMALL_PACKS + 4)
    assert stored(store, 1) == read("1")


def test_write_without_a_new_size_or_modification_time_is_stored(store, first):
    path = Path("1", STATE)
    for text in "123":
        path.write_text(text)
        os.utime(path, (1, 1))
        time.sleep(stamps.TICK_S * int(text == "1"))
        declare(first)
        assert stored(store, 1) == {STATE: text}


MAPPER = """
import mmap, os, sys
descriptor = os.open(sys.argv[1], os.O_RDWR)
pages = mmap.mmap(descriptor, 0)
os.closerange(descriptor, descriptor + 2)
for line in sys.stdin:
    pages[0] = ord(line[0])
    print(flush=True)
"""


def test_write_through_a_mapping_is_stored(store, first):
    write({f"1/{STATE}": "0" * mmap.PAGESIZE})
    words = ["python3", "-Sc", MAPPER, f"1/{STATE}"]
    with subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as mapper:
        for text in "123":
            print(text, file=mapper.stdin, flush=True)
            mapper.stdout.readline()
            time.sleep(stamps.TICK_S)
            declare(first)
            assert stored(store, 1)[STATE][0] == text


@pytest.mark.parametrize(("mode", "is_stored"), [("a", True), ("w", False)])
def test_file_may_grow_during_a_call_but_not_be_overwritten(store, first, monkeypatch, mode, is_stored):
    def write_then_read(*arguments):
        with Path("1", STATE).open(mode) as file:
            file.write("n")
        return pread(*arguments)

    pread = os.pread
    monkeypatch.setattr(os, "pread", write_then_read)
    with contextlib.nullcontext() if is_stored else pytest.raises(JobError, match=STATE):
        save(first, "old")
    if is_stored:
        assert stored(store, 1)[STATE].rstrip("n") == "old"
    else:
        assert stored(store, 1) is None


def before_reads(monkeypatch, write_more):
    """Let another process of the job write before each block is read."""
    pread = os.pread

    def write_then_read(*arguments):
        write_more()
        return pread(*arguments)

    monkeypatch.setattr(os, "pread", write_then_read)


@pytest.mark.parametrize("commits", [[0], [1], [2], range(1000)], ids=str)
def test_database_that_grows_during_a_call_is_stored_whole_or_not_at_all(store, first, monkeypatch, commits):
    def commit():
        if next(reads) in commits:
            database.executescript("UPDATE t SET n = n + 1; INSERT INTO t SELECT n, data FROM t LIMIT 9")

    reads = itertools.count()
    monkeypatch.setattr(packing, "BLOCK_BYTES", 16_384)
    with contextlib.closing(sqlite3.connect(f"1/{STATE}", isolation_level=None)) as database:
        database.execute("CREATE TABLE t (n, data)")
        database.executemany("INSERT INTO t VALUES (0, ?)", [["x" * 3000]] * 12)
        declare(first)
        database.execute("UPDATE t SET n = 1")
        before_reads(monkeypatch, commit)
        with contextlib.suppress(JobError):
            declare(first)
    start_attempt(store, 2).stop()
    with contextlib.closing(sqlite3.connect(f"2/{STATE}")) as database:
        assert database.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
        assert database.execute("SELECT count(DISTINCT n) FROM t").fetchall() == [(1,)]


def test_write_through_a_mapping_during_a_call_fails_it(store, first, monkeypatch):
    write({f"1/{STATE}": "0" * mmap.PAGESIZE})
    digits = itertools.cycle("123456789")
    words = ["python3", "-Sc", MAPPER, f"1/{STATE}"]
    with subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as mapper:

        def write_digit():
            print(next(digits), file=mapper.stdin, flush=True)
            mapper.stdout.readline()

        write_digit()
        before_reads(monkeypatch, write_digit)
        with pytest.raises(JobError, match=STATE):
            declare(first)
    assert stored(store, 1) is None


def after_each_listing(monkeypatch, directory, write_more):
    """Let another process of the job write whenever a directory has just been listed."""
    scandir = os.scandir
    watched = Path(directory).absolute()

    @contextlib.contextmanager
    def list_then_write():
        with scandir(watched) as entries:
            yield entries
        write_more()

    monkeypatch.setattr(os, "scandir", lambda path: list_then_write() if path == watched else scandir(path))


@pytest.mark.parametrize("listed", ["1/checkpoint", "1/output"])
@pytest.mark.parametrize("is_appended", [False, True])
def test_other_workers_item_is_stored_whole_or_not_at_all(store, first, monkeypatch, listed, is_appended):
    before = {"output/rows": "a", "checkpoint/done": "a"} if is_appended else {}
    item = {"output/rows": "ab", "checkpoint/done": "ab"}
    write({f"1/{name}": text for name, text in before.items()})
    pending = [{f"1/{name}": text for name, text in item.items()}]
    with monkeypatch.context() as patch:
        after_each_listing(patch, listed, lambda: pending and write(pending.pop()))
        declare(first)
    assert stored(store, 1) in (before, item)


def test_call_fails_while_files_keep_moving(store, first, monkeypatch):
    write({"1/output/item": "a"})
    save(first, "1")
    places = [Path("1/output/item"), Path("1/checkpoint/item")]

    def move():
        places[0].rename(places[1])
        places.reverse()

    with monkeypatch.context() as patch:
        after_each_listing(patch, "1/output", move)
        with pytest.raises(JobError, match="item"):
            save(first, "2")
    assert stored(store, 1) == {STATE: "1", "output/item": "a"}


def test_log_that_never_rests_does_not_prevent_a_call(store, first, monkeypatch):
    with Path("1/output/log").open("ab", buffering=0) as log, monkeypatch.context() as patch:
        after_each_listing(patch, "1/output", lambda: log.write(b"."))
        save(first, "1")
    assert stored(store, 1)[STATE] == "1"


def test_hard_links_resume_as_one_file(store, first):
    write({"1/checkpoint/old/rows": "1", "1/checkpoint/equal": "1"})
    Path("1/output/rows").hardlink_to("1/checkpoint/old/rows")
    time.sleep(stamps.TICK_S)
    declare(first)
    Path("1/checkpoint/old").rename("1/checkpoint/new")  # The file's stamp stays.
    declare(first)
    start_attempt(store, 2).stop()
    Path("2/checkpoint/new/rows").write_text("12")
    assert read("2") == {"checkpoint/equal": "1", "checkpoint/new/rows": "12", "output/rows": "12"}


def test_hard_link_to_a_file_outside_the_directories_is_rejected():
    write({"outside": "1"})
    crafted = index.new_index("", 0)
    crafted["entries"] = {
        "output": {"mode": stat.S_IFDIR, "modified_ns": 0},
        "output/a": {"mode": stat.S_IFREG, "modified_ns": 0, "blocks": {}, "same_file_as": "../outside"},
    }
    Path("scratch").mkdir()
    with pytest.raises(JobError, match="outside it"):
        index.restore(index.encode(crafted), Path("scratch"), None)
    assert Path("outside").stat().st_nlink == 1


def test_entries_keep_their_exact_times_and_permissions(store, first):
    for top in ("1/checkpoint", "1/output"):
        write({f"{top}/step/é \udcff": "1", f"{top}/empty": ""})
        Path(top, "step/link").symlink_to("../empty")
        Path(top, "empty").chmod(0o500)
        os.mkfifo(f"{top}/pipe")
        for number, name in enumerate(("step/link", "step", "")):
            os.utime(Path(top, name), ns=(0, 1_700_000_000_123_456_789 + number), follow_symlinks=False)
        Path(top, "step").chmod(0o550)
    declare(first)
    start_attempt(store, 2).stop()
    for name in listing_of(Path("2")):
        old, new = (Path(top, name).lstat() for top in "12")
        assert new.st_mtime_ns == old.st_mtime_ns, name
        assert new.st_mode == old.st_mode | (0o700 if stat.S_ISDIR(old.st_mode) else 0), name
    assert len(listing_of(Path("2"))) == 10


def test_linked_outputs_outlive_their_attempts_directory(store, first, capsys):
    write({f"1/{STATE}": "1", "work/b": "2"})
    Path("1/output/inner").symlink_to(Path("1", STATE).absolute())
    Path("1/output/outer").symlink_to(Path("work/b").absolute())
    declare(first)
    shutil.rmtree("1")
    shutil.rmtree("work")
    assert resumed(store) == {STATE: "1", "output/inner": "1", "output/outer": "2"}
    assert Path("2/output/inner").readlink() == Path("..", STATE)
    assert "'outer' is a link" in capsys.readouterr().err


@pytest.mark.parametrize(
    "name", ["../outside", "checkpoint/../outside", "checkpoint/link/outside", "outside"]
)
def test_entry_outside_the_directories_is_rejected(name):
    crafted = index.new_index("", 0)
    crafted["entries"] = {
        "checkpoint": {"mode": stat.S_IFDIR, "modified_ns": 0},
        "checkpoint/link": {"mode": stat.S_IFLNK, "modified_ns": 0, "link": ".."},
        name: {"mode": stat.S_IFREG, "modified_ns": 0, "size_bytes": 0, "blocks": {}},
    }
    Path("scratch").mkdir()
    with pytest.raises(JobError, match="outside it"):
        index.restore(index.encode(crafted), Path("scratch"), None)
    assert not list(Path().rglob("outside"))


def test_changed_pack_is_not_restored(store, first):
    save(first, "1")
    store.files.update({path: b"2" for path in store.files if "/packs/" in path})
    with pytest.raises(JobError, match="damaged"):
        start_attempt(store, 2)


def store_archives(store, *archives, **headers):
    """Store a checkpoint as 0.11.0 did."""
    for names in archives:
        with Path("files.tar").open("ab") as file, tarfile.open(None, "w", file, pax_headers=headers) as tar:
            for name in names:
                tar.add(name)
    store.files["/task/1/checkpoint/files.tar"] = Path("files.tar").read_bytes()


@pytest.mark.parametrize("size_bytes", [0, 5120, 5121, 6656, 6657, 7680, 10240])
def test_archive_of_a_release_is_restored_with_its_outputs(store, size_bytes):
    write({"state": "x" * size_bytes, "output/a/é b": "1"})
    store_archives(store, ["state"], ["output"])
    second = start_attempt(store, 2)
    assert read("2") == {STATE: "x" * size_bytes, "output/a/é b": "1"}
    save(second, "2")
    assert stored(store, 2) == read("2")


@pytest.mark.parametrize("headers", [{}, {"comment": "text"}, {"comment": "[]"}, {"comment": '{"id": 1}'}])
def test_archive_without_a_header_resumes_with_a_warning(store, headers, capsys):
    write({"state": "1"})
    store_archives(store, ["state"], **headers)
    assert resumed(store) == {STATE: "1"}
    assert "another path" in capsys.readouterr().err


def test_archive_that_lacks_its_outputs_is_not_resumed(store, capsys):
    write({"state": "1", "missing/a": ""})
    store_archives(store, ["state"], ["missing"])
    assert resumed(store) == {}
    assert "from scratch" in capsys.readouterr().err


@pytest.mark.parametrize("name", ["../outside", "link/outside"])
def test_archives_entry_outside_the_directory_is_rejected(store, name):
    link = tarfile.TarInfo("link")
    link.type, link.linkname = tarfile.SYMTYPE, ".."
    with tarfile.open("files.tar", "w") as tar:
        tar.addfile(link)
        tar.addfile(tarfile.TarInfo(name))
    store_archives(store)
    with pytest.raises(JobError, match="outside"):
        start_attempt(store, 2)
    assert not Path("2/outside").exists()


def test_command_reports_each_outcome_from_a_long_path():
    def answer(has_caller_gone):
        if outcome == "full":
            raise JobError("the quota is used up")
        if outcome == "killed":
            called.set()
            wait_until("the caller has gone", has_caller_gone)
            noticed.set()

    called, noticed = threading.Event(), threading.Event()
    directory = Path("it's " + "long" * 40).absolute()
    command.serve(directory, answer)
    program = directory / "raftos-checkpoint"
    outcome = "killed"
    with subprocess.Popen([program]) as caller:
        assert called.wait(30)
        caller.send_signal(signal.SIGTERM)
    assert noticed.wait(30)
    for outcome, words, code, said in [  # noqa: B007 - `answer` reads it
        ("stored", [], 0, ""),
        ("full", [], 1, "quota"),
        ("", ["x"], 2, "Usage"),
    ]:
        done = subprocess.run([program, *words], env={}, capture_output=True, text=True, check=False)
        assert (done.returncode, said in done.stderr, done.stdout) == (code, True, "")
