"""A stored checkpoint is unpacked only inside its directory, and is replaced only by a whole one."""

import errno
import os
import shutil
import subprocess
import tarfile
import tempfile
import time
from contextlib import chdir
from pathlib import Path

import pytest

from raftos.launcher import archive
from raftos.launcher.api import JobError
from raftos.launcher.snapshot import scan
from raftos.launcher.task_store import TaskStore
from tests.trees import read, write
from tests.unit.jobs.attempts import FileStore, start_attempt, stored
from tests.waiting import wait_until

pytestmark = pytest.mark.usefixtures("project")


@pytest.mark.parametrize("name", ["../outside", "link/outside"])
def test_entry_outside_the_directory_is_rejected(name):
    link = tarfile.TarInfo("link")
    link.type, link.linkname = tarfile.SYMTYPE, ".."
    with tarfile.open("files.tar", "w") as tar:
        tar.addfile(link)
        tar.addfile(tarfile.TarInfo(name))
    Path("checkpoint").mkdir()
    with pytest.raises(JobError, match="outside"):
        archive.unpack(Path("files.tar"), Path("checkpoint"), Path("output"))
    assert not Path("outside").exists()


@pytest.mark.parametrize("fault", [None, "moved", "unreadable", "full"])
def test_previous_checkpoint_is_deleted_only_after_a_whole_upload(monkeypatch, fault):
    def fail_below_the_top(path):
        if not isinstance(path, int) and Path(path).match("2/sub"):
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        return scandir(path)

    scandir = os.scandir
    store = FileStore()
    first = start_attempt(store, 1)
    Path("1/sub").mkdir()
    Path("1/sub/state").write_text("first")
    first.stop(store=True)

    second = start_attempt(store, 2)
    Path("2/sub/state").write_text("second")
    store.is_full = fault == "full"
    if fault == "moved":
        Path("2").rename("elsewhere")
    if fault == "unreadable":
        monkeypatch.setattr(os, "scandir", fail_below_the_top)
    second.stop(store=True)

    start_attempt(store, 3).stop(store=False)
    assert Path("3/sub/state").read_text() == ("first" if fault else "second")
    assert len(store.files) == (1 if fault else 2)


def test_new_outputs_alone_do_not_replace_the_spare():
    store = FileStore()
    checkpoint = start_attempt(store, 1, resumes_outputs=True)
    for change in ({"1/state": "good", "out/log": "1"}, {"1/state": "damaged"}, {"out/log": "1, failed"}):
        write(change)
        checkpoint.stop(store=True)

    for name in ("files", "spare"):
        Path("copy.tar").write_bytes(store.files[f"/task/1/checkpoint/{name}.tar"])
        archive.unpack(Path("copy.tar"), Path(name), Path(name, "out"))
    assert read("files") == {"state": "damaged", "out/log": "1, failed"}
    assert read("spare") == {"state": "good", "out/log": "1"}


def test_step_does_not_look_complete_once_its_outputs_are_deleted():
    store = FileStore()
    store.files = {"/task/1/output": b"", "/task/1/result.json": b"null"}
    store.is_full = True
    with pytest.raises(JobError):
        TaskStore(store, "/task", 2).with_room(lambda: store.upload("/task/2/output", None))
    assert not store.files


@pytest.mark.parametrize("resumed", ["newest", "spare", ""])
def test_stopped_attempts_outputs_are_deleted_only_if_all_have_resumed(resumed):
    store = FileStore()
    store.files = {"/task/1/output": b"", "/task/1/checkpoint/files.tar": b"archive"}
    TaskStore(store, "/task", 1).note_outputs_copied("newest")
    second = TaskStore(store, "/task", 2)
    second.download_newest(Path("files.tar"))
    second.delete_resumed_outputs(resumed)
    assert ("/task/1/output" in store.files) == (resumed != "newest")


def pack_and_restore():
    """Copy `saved` and `out` through an archive to `saved2` and `out2`."""
    archive.pack(scan(Path("saved")), Path("files.tar"), archive.Header())
    archive.append_outputs(Path("files.tar"), Path("out").absolute(), Path("saved"), are_missing=False)
    Path("out").rename("gone")
    Path("saved2").mkdir()
    archive.unpack(Path("files.tar"), Path("saved2"), Path("out2").absolute())


@pytest.mark.parametrize("size_bytes", [0, 5120, 5121, 6656, 6657, 7680, 10240])
def test_outputs_are_found_behind_a_checkpoint_of_any_size(size_bytes):
    write({"saved/state": "x" * size_bytes, "out/a/é b": "1", "out/missing": ""})
    os.link("saved/state", "saved/twin")
    pack_and_restore()
    assert read("out2") == read("gone")
    assert read("saved2") == read("saved")


def test_released_launchers_see_only_the_checkpoint():
    write({"saved/state": "1", "out/a": "1"})
    pack_and_restore()
    with tarfile.open("files.tar", "r:") as tar:
        assert tar.getnames() == ["state"]


def test_linked_outputs_outlive_their_attempts_directory(capsys):
    write({"saved/state": "1", "out/a": "2", "work/b": "3"})
    Path("out/inner").symlink_to(Path("out/a").absolute())
    Path("out/outer").symlink_to(Path("work/b").absolute())
    pack_and_restore()
    Path("work/b").unlink()
    assert read("out2") == {"a": "2", "inner": "2", "outer": "3"}
    assert "'outer' is a link" in capsys.readouterr().err


def test_output_that_links_to_the_checkpoint_follows_it_after_a_resume():
    write({"saved/model": "1", "out/a": "2"})
    Path("out/model").symlink_to(Path("saved/model").absolute())
    pack_and_restore()
    assert Path("out2/model").readlink() == Path("../saved/model")


def test_outputs_that_shrink_or_move_during_the_copy_are_kept(monkeypatch):
    def change_then_send(*arguments):
        if Path("out/b").exists():
            Path("out/b").rename("out/c")
            Path("out/a").write_text("new")
        return sendfile(*arguments)

    sendfile = os.sendfile
    monkeypatch.setattr(os, "sendfile", change_then_send)
    write({"saved/state": "1", "out/a": "old and long", "out/b": "2"})
    pack_and_restore()
    assert read("out2") == {"a": "new", "c": "2"}


def test_files_directories_and_links_keep_their_exact_times():
    write({"saved/step/state": "1", "out/step/state": "1"})
    times_ns = {"step/link": 1_700_000_000_123_456_789, "step/state": 1, "step": 1_600_000_000_000_000_001}
    for top in ("saved", "out"):
        Path(top, "step/link").symlink_to("state")
        for name, time_ns in times_ns.items():
            os.utime(Path(top, name), ns=(0, time_ns), follow_symlinks=False)
    pack_and_restore()
    for top in ("saved2", "out2"):
        assert {name: Path(top, name).lstat().st_mtime_ns for name in times_ns} == times_ns


@pytest.mark.parametrize(("mode", "restored"), [(0o700, 0o700), (0o770, 0o770), (0o550, 0o750)])
def test_directories_keep_their_permissions_but_are_writable(mode, restored):
    store = FileStore()
    first = start_attempt(store, 1, resumes_outputs=True)
    write({"1/data/state": "1", "out/data/state": "1"})
    for name in ("1", "1/data", "out/data"):
        Path(name).chmod(mode)
    first.stop(store=True)
    Path("out").rename("old")
    start_attempt(store, 2, resumes_outputs=True).stop(store=False)
    for name in ("2", "2/data", "out/data"):
        assert Path(name).stat().st_mode & 0o777 == restored, name


@pytest.fixture
def _unprivileged(project):
    """Work in a new directory, as a user to whom permissions apply."""
    uid = os.geteuid()
    user = uid or 65534
    # Only its owner can enter pytest's temporary directory.
    with tempfile.TemporaryDirectory(dir="/var/tmp") as directory, chdir(directory):
        os.chown(directory, user, -1)
        os.seteuid(user)
        yield
        os.seteuid(uid)


@pytest.mark.usefixtures("_unprivileged")
def test_read_only_directory_does_not_prevent_later_copies():
    checkpoint = start_attempt(FileStore(), 1)
    write({"1/modules/source": "1"})
    Path("1/modules").chmod(0o555)
    checkpoint.stop(store=True)
    write({"1/state": "2"})
    assert checkpoint.store_last()


@pytest.mark.parametrize("headers", [{}, {"comment": "text"}, {"comment": "[]"}, {"comment": '{"id": 1}'}])
def test_checkpoint_without_a_header_resumes_with_a_warning(headers, capsys):
    write({"state": "1"})
    with tarfile.open("files.tar", "w", pax_headers=headers) as tar:
        tar.add("state")
    store = FileStore()
    store.files["/task/1/checkpoint/files.tar"] = Path("files.tar").read_bytes()
    start_attempt(store, 2).stop(store=False)
    assert read("2") == {"state": "1"}
    assert "another path" in capsys.readouterr().err


def test_outputs_alone_advance_across_attempts_and_keep_the_spare():
    store = FileStore()
    for number, change in enumerate(({"1/state": "good"}, {"2/state": "damaged"}, {}, {}), 1):
        checkpoint = start_attempt(store, number, resumes_outputs=True)
        write({**change, f"out/{number}": ""})
        checkpoint.stop(store=True)
        shutil.rmtree("out")
    assert set(store.files) == {f"/task/{each}/checkpoint/files.tar" for each in (1, 4)}
    assert set(stored(store, 4)) == {"state", "out/1", "out/2", "out/3", "out/4"}


def test_outputs_alone_are_not_stored_after_a_kill(capsys):
    store = FileStore()
    first = start_attempt(store, 1, resumes_outputs=True)
    write({"1/state": "1"})
    for name in ("1", "1/state"):
        os.utime(name, (1, 1))
    first.stop(store=True)
    second = start_attempt(store, 2, resumes_outputs=True)
    write({"out/a": "half"})
    second.ending.note_memory_kill()
    second.stop(store=True)
    assert not stored(store, 2)
    assert "cannot store the latest outputs" in capsys.readouterr().err


def test_outputs_without_a_checkpoint_get_a_remedy(capsys):
    store = FileStore()
    checkpoint = start_attempt(store, 1, resumes_outputs=True)
    write({"out/a": "1"})
    checkpoint.stop(store=True)
    assert not store.files
    remedy = capsys.readouterr().err
    assert "touch" in remedy
    assert "rename" in remedy


@pytest.fixture
def copying(monkeypatch):
    """An attempt that has made its first periodic copy, and its file store."""
    monkeypatch.setenv("RAFTOS_CHECKPOINT_INTERVAL_S", "0.1")
    monkeypatch.setattr("raftos.launcher.checkpoint.SETTLE_S", 0.01)
    store = FileStore()
    Path("out").mkdir()
    checkpoint = start_attempt(store, 1, resumes_outputs=True)
    write({"1/state": "1"})
    wait_until("it is stored", lambda: stored(store, 1) == {"state": "1"})
    yield checkpoint, store
    checkpoint.stop(store=False)


@pytest.mark.slow
@pytest.mark.parametrize("redirection", [">", ">>"])
def test_periodic_copy_takes_outputs_alone_once_they_are_closed(copying, redirection):
    _, store = copying
    with subprocess.Popen(["sh", "-c", f"exec cat {redirection} out/a"], stdin=subprocess.PIPE) as writer:
        time.sleep(1)
        assert stored(store, 1) == {"state": "1"}
        write({"1/state": "2"})
        wait_until("the checkpoint is stored", lambda: stored(store, 1)["state"] == "2")
        writer.communicate(b"whole")
    wait_until("the output is stored", lambda: stored(store, 1).get("out/a") == "whole")


@pytest.mark.slow
def test_slow_upload_of_outputs_gives_way_to_the_checkpoint(copying):
    def upload_slowly(_path, file):
        del store.upload
        write({"1/state": "2"})
        for _ in range(6_000):
            file.read(1)
            time.sleep(0.01)

    _, store = copying
    store.upload = upload_slowly
    write({"out/a": "1"})
    wait_until("it is stored", lambda: stored(store, 1)["state"] == "2", 30)
