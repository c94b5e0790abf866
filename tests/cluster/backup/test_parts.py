"""Paths, folders, keys and messages are read from a backup without a cluster."""

import json
import os

import pytest

from raftos.errors import Conflict
from tests.cluster.backup.places import use_s3
from tests.cluster.harness.daemons import running_cluster
from tests.compat.releases import CURRENT, RELEASED, build

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(240)]
KEYS = {"app/binary": b"\xff\0", "app/empty": b"", "app/large": b"x" * 500_000, "app/é": b"a\r\n"}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with running_cluster(tmp_path_factory.mktemp("source"), 1) as cluster:
        cluster.start()
        yield cluster


def described(root):
    def content(path):
        return path.readlink() if path.is_symlink() else path.is_file() and path.read_bytes()

    return {
        each.relative_to(root): (each.lstat().st_mode, each.lstat().st_mtime_ns, content(each))
        for each in (root, *root.rglob("*"))
    }


def test_folder_keeps_its_links_modes_and_times(cluster, tmp_path, caplog):
    site, target, out = (tmp_path / name for name in ("site", "target", "out"))
    (site / "bin/empty").mkdir(parents=True)
    (site / "bin/run").write_text("run")
    (site / "current").symlink_to("bin")
    (site / "dangling").symlink_to("../none")
    for name, mode in {"bin/run": 0o751, "bin": 0o555, "": 0o750}.items():
        (site / name).chmod(mode)
    assert cluster.cli("fs", "sync", str(site), "/site", "--links").exit_code == 0
    with cluster.client() as client:
        client.backup.create(target, new_target=True)
        client.backup.get(target, "/site", tmp_path / "plain")
        assert (tmp_path / "plain/current").read_text() == "bin"
        assert "--links" in caplog.text
        CURRENT.cli("backup", "get", target, "/site", out, "--links", home=tmp_path)
        assert described(out) == described(site)
        with pytest.raises(Conflict):
            client.backup.get(target, "/site/current", out, links=True)
        client.backup.get(target, "/site", out, links=True, overwrite=True)
        assert described(out / "bin") == described(site / "bin")
        assert [(each.name, each.kind) for each in client.backup.paths(target, "/site/")] == [
            ("/site/bin", "folder"),
            ("/site/bin/empty", "folder"),
            ("/site/bin/run", "file"),
            ("/site/current", "link"),
            ("/site/dangling", "link"),
        ]


@pytest.fixture
def bucket(tmp_path, monkeypatch):
    """The bucket `backups` in another cluster."""
    with running_cluster(tmp_path / "store", 1) as other:
        other.start()
        with other.client() as store:
            use_s3(store, monkeypatch, tmp_path)
            store.files.mkdir("/backups")
        yield


def test_keys_and_messages_return_from_an_encrypted_s3_target(cluster, bucket, tmp_path, monkeypatch):
    url = "s3://backups/main"
    monkeypatch.setattr("raftos.backup.catalog.MAX_ROWS", 2)
    (key_file := tmp_path / "key").write_text("sesame")

    def read(command, *words):
        return cluster.cli("backup", command, url, *words, "--passphrase-file", str(key_file))

    with cluster.client() as client:
        client.chat.create("room")
        for key, value in KEYS.items():
            client.kv.put(key, value)
            client.chat.send("room", key)
        assert cluster.cli("kv", "put", "lease", "1", "--ttl", "1h").exit_code == 0
        client.backup.create(url, passphrase="sesame", new_target=True)
        assert client.backup.keys(url, "app/", passphrase="sesame") == list(client.kv.list("app/"))
        assert client.backup.messages(url, "room", passphrase="sesame") == list(client.chat.history("room"))
        for key in KEYS:
            client.kv.delete(key)
        (tmp_path / "keys").write_text(read("keys", "--prefix", "app/").stdout)
        assert cluster.cli("kv", "import", str(tmp_path / "keys"), "--format", "jsonl").exit_code == 0
        assert {each.key: each.value for each in client.kv.list("app/")} == KEYS
    assert 3_000_000 < json.loads(read("keys", "--prefix", "lease").stdout)["ttl_ms"] <= 3_600_000
    assert read("messages", "room").stdout == cluster.cli("chat", "history", "room", "-o", "jsonl").stdout
    for words in (("keys", "--prefix", "none"), ("messages", "none"), ("ls", "/none")):
        assert read(*words).exit_code == 3


@pytest.mark.parametrize("commit", RELEASED[2:])
def test_backup_of_every_release_is_read_and_restored(commit, tmp_path):
    """The first two releases make no backups."""
    release = build(commit, tmp_path / "release")
    target = tmp_path / "target"
    (tmp_path / "file").write_bytes(content := os.urandom(1000))
    try:
        for line in (
            "dev start --nodes 1 --detach",
            "kv put app/a 1",
            "chat create room",
            "chat send room hello",
            f"fs put {tmp_path}/file /d/sub/file",
            f"backup create {target}",
        ):
            release.cli(*line.split(), home=tmp_path / "old")
    finally:
        release.cli("dev", "stop", "--purge", home=tmp_path / "old")

    def read(command, *words):
        return CURRENT.cli("backup", command, target, *words, home=tmp_path / "new")

    assert read("ls", "/d", "-o", "name").split() == ["/d/sub", "/d/sub/file"]
    assert json.loads(read("keys", "--prefix", "app/")) == {"key": "app/a", "value": "1"}
    assert json.loads(read("messages", "room"))["text"] == "hello"
    read("get", "/d", tmp_path / "out", "--links")
    assert (tmp_path / "out/sub/file").read_bytes() == content
    try:
        read("restore", "--nodes", "1", "--detach")
        assert CURRENT.run("raftos", "fs", "cat", "/d/sub/file", home=tmp_path / "new").stdout == content
        assert CURRENT.cli("kv", "get", "app/a", home=tmp_path / "new") == "1\n"
        assert "hello" in CURRENT.cli("chat", "history", "room", home=tmp_path / "new")
    finally:
        CURRENT.cli("dev", "stop", home=tmp_path / "new", check=False)
