"""On Linux, a watch has an event for every edit, whatever else is in the tree."""

import errno
import os
from contextlib import closing
from pathlib import Path

import pytest
from inotify_simple import Event, INotify, flags

from raftos.client.files.dir_sync.inotify_tree import InotifyTree
from raftos.client.files.excludes import Excludes
from tests.trees import write

EDITS = {f"d{number}/file": "" for number in range(21)}


@pytest.fixture
def tree(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write(EDITS)
    with closing(InotifyTree(tmp_path, Excludes(["node_modules"]))) as watched:
        yield watched


def names(tree):
    return {each.name for each in tree.read(0, 0)}


def test_links_and_odd_names_hide_no_edit(tree):
    Path(os.fsdecode(b"caf\xe9")).mkdir()
    write({"node_modules/own/file": ""})
    for number in range(21):
        Path(f"node_modules/p{number}").symlink_to(f"../d{number}")
    Path("link").symlink_to("d0")
    assert names(tree) == {""}
    write(EDITS | {"node_modules/own/file": "", ".raftos-sync/id": ""})
    assert names(tree) == {f"/{name}" for name in EDITS}


def test_unreadable_directory_hides_no_edit_and_is_watched_once_readable(tree, monkeypatch):
    add_watch = INotify.add_watch

    def denying(inotify, path, mask):
        if not path.stat().st_mode & 0o400:  # The tests may run as root.
            raise OSError(errno.EACCES, os.strerror(errno.EACCES))
        return add_watch(inotify, path, mask)

    monkeypatch.setattr(INotify, "add_watch", denying)
    Path("d1-private").mkdir(0)
    names(tree)
    write(EDITS)
    assert names(tree) == {f"/{name}" for name in EDITS}
    Path("d1-private").chmod(0o700)
    assert tree.read(0, 0) == [("/d1-private", False)]
    write({"d1-private/file": ""})
    assert names(tree) == {"/d1-private/file"}


def test_subdirectories_are_watched_once_their_parent_can_be_entered(tree, monkeypatch):
    add_watch = INotify.add_watch

    def denying(inotify, path, mask):
        if not path.parent.stat().st_mode & 0o100:  # The tests may run as root.
            raise OSError(errno.EACCES, os.strerror(errno.EACCES))
        return add_watch(inotify, path, mask)

    monkeypatch.setattr(INotify, "add_watch", denying)
    write({"d0/deep/file": ""})
    Path("d0").chmod(0o644)
    names(tree)
    Path("d0").chmod(0o755)
    assert tree.read(0, 0) == [("/d0", False)]
    write({"d0/deep/file": ""})
    assert names(tree) == {"/d0/deep/file"}
    Path("d0").chmod(0o700)
    assert tree.read(0, 0) == [("/d0", True)]


def test_new_and_moved_directories_are_watched_under_their_names(tree):
    names(tree)
    write({"new/deep/file": ""})
    Path("d0").rename("new/deep/moved")
    Path("d1").rename("node_modules")
    assert names(tree) == {"/new", "/d0", "/d1"}
    write({"new/deep/moved/file": "", "node_modules/file": ""})
    assert names(tree) == {"/new/deep/moved/file"}


def test_overflow_asks_for_the_whole_tree(tree, monkeypatch):
    names(tree)
    with monkeypatch.context() as patch:
        patch.setattr(INotify, "read", lambda *_: [Event(-1, flags.Q_OVERFLOW, 0, "")])
        names(tree)
    assert names(tree) == {""}
