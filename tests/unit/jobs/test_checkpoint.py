"""A stored checkpoint is unpacked only inside its directory, and is replaced only by a whole one."""

import errno
import os
import tarfile
from pathlib import Path

import pytest

from raftos.launcher.api import JobError
from raftos.launcher.checkpoint import Checkpoint, _unpack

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
        _unpack(Path("files.tar"), Path("checkpoint"))
    assert not Path("outside").exists()


class FileStore:
    def __init__(self):
        self.files = {}
        self.is_full = False

    def download_if_any(self, path, file):
        return bool(file.write(self.files.get(path, b"")))

    def upload(self, path, file):
        if self.is_full:
            raise JobError("the quota is used up")
        self.files[path] = file.read()

    def command(self, name, path, **_):
        if name == "files/remove":
            del self.files[path]


def start_attempt(store, number):
    checkpoint = Checkpoint(store, Path(str(number)).absolute(), "/task", number)
    checkpoint.start()
    return checkpoint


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
    assert len(store.files) == 1
