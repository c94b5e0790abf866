"""`fs sync` with symbolic links, and on trees that are in use."""

import json
import os
import shutil
import time
from pathlib import Path

import pytest

from raftos import Client
from raftos.client import contexts
from raftos.client.files import hash_cache
from raftos.client.files.dir_sync import comparison, disks
from tests.trees import read, write

pytestmark = pytest.mark.usefixtures("file_cluster")
LINKS = {
    "file": "a",
    "folder": "sub/",
    "broken": "../missing",
    "outside": "/etc/hostname",
    "odd": "caf\udce9\n",
}


@pytest.fixture(autouse=True)
def tree(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write({"tree/a": "a", "tree/sub/b": "b"})


def links_in(directory):
    return {each.name: os.readlink(each) for each in Path(directory).iterdir() if each.is_symlink()}  # noqa: PTH115


def sync(raftos, *arguments, code=0):
    done = raftos("fs", "sync", *arguments, "-o", "json")
    assert done.exit_code == code, done.stderr
    return json.loads(done.stdout)


@pytest.mark.slow
@pytest.mark.parametrize("restricted", [False, True])
def test_links_survive_a_round_trip(raftos, restricted):
    for name, target in LINKS.items():
        Path("tree", name).symlink_to(target)
    with Client() as admin:
        admin.access.set_policy("one", write=["files:/tree"])
        token = admin.access.create_token("user", policies=["one"]).token if restricted else None
    with Client(contexts.resolve().endpoints, token=token) as client:
        assert client.files.sync("tree", "/tree", links=True).skipped == ()
        again = client.files.sync("tree", "/tree", links=True)
        assert again.sent == 0
        assert again.updated == 0
        client.files.sync("back", "/tree", links=True, down=True)
        assert client.files.cat("/tree/outside") == b"/etc/hostname"
    assert links_in("back") == LINKS
    assert Path("back/broken").lstat().st_mtime_ns == Path("tree/broken").lstat().st_mtime_ns
    assert raftos("fs", "put", "-r", "--links", "back", "/copy").exit_code == 0
    assert raftos("fs", "get", "-r", "--links", "/copy", "copy").exit_code == 0
    assert links_in("copy") == LINKS
    assert raftos("fs", "get", "-r", "/copy", "plain").exit_code == 0
    assert links_in("plain") == {}
    assert Path("plain/folder").read_text() == "sub/"


@pytest.mark.parametrize(
    "download",
    [
        ("sync", "--down", "/tree", "back/tree"),
        ("sync", "--down", "--delete", "/tree", "back/tree"),
        ("get", "-r", "/tree", "back"),
    ],
)
def test_download_never_writes_through_a_link(raftos, download):
    write({"private/a": "kept", "private/b": "kept"})
    Path("private").chmod(0o500)
    Path("back/tree").mkdir(parents=True)
    Path("back/tree/a").symlink_to("../../private/a")
    Path("back/tree/sub").symlink_to("../../private")
    sync(raftos, "tree", "/tree")
    assert raftos("fs", *download, "--links").exit_code == 0
    assert (read("back/tree"), links_in("back/tree")) == (read("tree"), {})
    assert read("private") == {"a": "kept", "b": "kept"}
    assert Path("private").stat().st_mode & 0o777 == 0o500


def test_link_replaces_a_file_with_the_same_bytes(raftos):
    sync(raftos, "tree", "/tree")
    sync(raftos, "--down", "/tree", "back")
    Path("tree/sub/b").unlink()
    Path("tree/sub/b").symlink_to("b")
    assert sync(raftos, "--links", "tree", "/tree")["sent"] == 1
    assert sync(raftos, "--links", "--down", "/tree", "back")["sent"] == 1
    assert links_in("back/sub") == {"b": "b"}


def test_following_a_link_out_of_the_tree_draws_a_warning(raftos):
    write({"key": "private"})
    Path("tree/outside").symlink_to("../key")
    Path("tree/inside").symlink_to("a")
    warning = raftos("fs", "sync", "tree", "/tree").stderr
    assert "tree/outside" in warning
    assert "tree/inside" not in warning


@pytest.fixture
def closed(monkeypatch):
    """Directories named `sub` cannot be listed, also for root."""
    scandir = os.scandir

    def restricted(path):
        if Path(path).name == "sub":
            raise PermissionError(13, "Permission denied")
        return scandir(path)

    return lambda: monkeypatch.setattr(os, "scandir", restricted)


def test_unreadable_directory_costs_only_itself(raftos, closed, monkeypatch):
    write({"tree/old": "old"})
    sync(raftos, "tree", "/tree")
    sync(raftos, "--down", "/tree", "back")
    Path("tree/old").rename("tree/new")
    closed()
    up, down = (
        sync(raftos, "--delete", "tree", "/tree", code=1),
        sync(raftos, "--down", "--delete", "/tree", "back", code=1),
    )
    assert [(each["sent"], each["deleted"], len(each["skipped"])) for each in (up, down)] == [(1, 1, 1)] * 2
    assert raftos("fs", "cat", "/tree/sub/b").stdout == Path("back/sub/b").read_text() == "b"
    monkeypatch.undo()


@pytest.mark.slow
@pytest.mark.parametrize("name", ["Icon\r", "caf\udce9", "bad\r/inner"])
@pytest.mark.parametrize("options", [(), ("--dry-run",)])
def test_unstorable_name_costs_only_itself(raftos, name, options):
    sync(raftos, "tree", "/tree")
    Path("tree/a").unlink()
    write({f"tree/{name}": ""})
    done = sync(raftos, "--delete", *options, "tree", "/tree", code=1)
    assert done["deleted"] == 1
    assert len(done["skipped"]) == 1


def test_vanished_file_is_a_warning(raftos):
    write({f"tree/many/{number}": "x" for number in range(2)} | {"tree/old": ""})
    sync(raftos, "tree", "/tree", "--exclude", "many")
    Path("tree/old").unlink()
    with Client() as client, pytest.MonkeyPatch.context() as patch:
        scandir = os.scandir

        def delete_listed(path):
            if Path(path).name == "many":  # Listed last, after the files of `sub`.
                Path("tree/sub/b").unlink(missing_ok=True)
            return scandir(path)

        write({"tree/sub/b": "changed"})
        patch.setattr(os, "scandir", delete_listed)
        done = client.files.sync("tree", "/tree", delete=True)
    assert done.vanished == ("tree/sub/b",)
    assert done.sent == 2
    assert done.deleted == 1


def test_update_keeps_newer_files(raftos):
    sync(raftos, "tree", "/tree")
    shutil.copytree("tree", "back")
    write({"back/a": "newer", "back/sub/b": "older"})
    os.utime("back/a", (time.time() + 60,) * 2)
    os.utime("back/sub/b", (0, 0))
    assert sync(raftos, "--down", "--update", "/tree", "back")["newer"] == 1
    assert read("back") == {"a": "newer", "sub/b": "b"}


def test_include_and_exclude_from(raftos):
    write({"tree/x.o": "", "tree/keep.o": "", "tree/also.o": "", "tree/#a": ""})
    Path("patterns").write_bytes(b"\xef\xbb\xbfsub/\r\n\r\n#a\r\n+ also.o\r\n*.o \t")
    sync(raftos, "tree", "/tree", "--exclude-from", "patterns", "--include", "keep.o")
    assert raftos("fs", "ls", "/tree", "-o", "name").stdout.split() == ["#a", "a", "also.o", "keep.o"]


def test_unchanged_tree_is_not_read_again(raftos, monkeypatch):
    monkeypatch.setattr(disks, "filesystem_type", lambda _path: "ext4")  # Nothing is cached on tmpfs.
    hashed, sha256_of = [], comparison.sha256_of
    monkeypatch.setattr(comparison, "sha256_of", lambda file: hashed.append(file.name) or sha256_of(file))
    monkeypatch.setattr(hash_cache, "RECENT_NS", 3600 * 10**9)
    sync(raftos, "tree", "/recent")
    sync(raftos, "tree", "/recent")
    assert sorted(hashed) == ["a", "b"]  # They may have changed within the resolution of file times.
    hashed.clear()
    monkeypatch.setattr(hash_cache, "RECENT_NS", 0)
    sync(raftos, "tree", "/tree")
    assert sync(raftos, "tree", "/tree")["same"] == 2
    assert hashed == []
    before = Path("tree/a").stat()
    write({"tree/a": "z"})
    os.utime("tree/a", ns=(before.st_atime_ns, before.st_mtime_ns))
    assert sync(raftos, "tree", "/tree")["sent"] == 1
    assert hashed == ["a"]


@pytest.mark.parametrize("source", [("/tree", "back"), ("/tree/*", "back/tree")])
@pytest.mark.parametrize("links", [False, True])
def test_get_never_writes_through_links_that_lead_outside(raftos, source, links):
    write({"tree/inner/c": "c", "outside/a": "mine", "outside/b": "mine", "back/tree/real/c": ""})
    sync(raftos, "tree", "/tree")
    for name, target in {"a": "../../outside/a", "sub": "../../outside", "inner": "real"}.items():
        Path("back/tree", name).symlink_to(target)
    done = raftos("fs", "get", "-r", *source, *(["--links"] if links else []))
    assert done.exit_code == (0 if links else 1)
    assert done.stderr.count("links outside the tree") == (0 if links else 2)
    assert read("outside") == {"a": "mine", "b": "mine"}
    assert Path("back/tree/a").read_text() == ("a" if links else "mine")
    assert Path("back/tree/inner/c").read_text() == "c"


@pytest.mark.parametrize("upload", [("put", "-r", "tree", "/"), ("sync", "--delete", "tree", "/tree")])
def test_upload_skips_and_names_a_link_that_leaves_the_tree(raftos, upload):
    write({"secret": "password"})
    Path("tree/leak").symlink_to("../secret")
    Path("tree/indirect").symlink_to("leak")
    Path("tree/inside").symlink_to("sub/b")
    raftos("fs", "put", "-", "/tree/leak", stdin=b"stored")
    done = raftos("fs", *upload)
    assert done.exit_code == 1
    assert "tree/leak" in done.stderr
    assert "tree/indirect" in done.stderr
    assert raftos("fs", "cat", "/tree/**/[ilb]*").stdout == "bstoredb"
    assert raftos("fs", "put", "tree/leak", "/named").exit_code == 0
