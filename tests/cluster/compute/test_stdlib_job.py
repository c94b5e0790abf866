"""End to end: store Python's standard library, hash each file in a task, back up, destroy and restore."""

import hashlib
import shutil
import sysconfig
from urllib.parse import quote

import pytest

from raftos.client import Client
from tests.cluster.backup.places import other_home
from tests.cluster.harness.growing import Growing

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(900)]

HASH = 's=$(curl -fsS -kH "Authorization: Bearer $TOKEN" "$URL/v1/files/content$1" | sha256sum); echo "$1 $s"'


def contents(client):
    paths = [found.path for found in client.files.tree("/") if found.entry.kind == "file"]
    versions = {
        (path, kept.version): (kept, hashlib.sha256(client.files.cat(path, version=kept.version)).digest())
        for path in paths
        for kept in client.files.log(path)
    }
    return list(client.kv.list("")), list(client.chat.history("job")), versions


def test_job_results_survive_the_loss_of_the_cluster(cluster, tmp_path, monkeypatch):
    library, shell = tmp_path / "lib", Growing(cluster)
    ignored = shutil.ignore_patterns("site-packages", "dist-packages", "__pycache__")
    shutil.copytree(sysconfig.get_path("stdlib"), library, ignore=ignored, ignore_dangling_symlinks=True)
    local = {
        quote(f"/{file.relative_to(tmp_path)}"): hashlib.sha256(file.read_bytes()).hexdigest()
        for file in library.rglob("*")
        if file.is_file()
    }
    shell.ok("fs", "put", "-r", library, "/")
    token = shell.ok("token", "create", "--role", "viewer", "--policy", "unrestricted").strip()
    done = cluster.cli(
        *("task", "submit", "--each", "-", "--wait", "--env", f"TOKEN={token}"),
        *("--env", f"URL={cluster.members[0].endpoint}", "--", "sh", "-c", HASH, "sh", "{}"),
        stdin="\n".join(local).encode(),
    )
    assert done.exit_code == 0, done.stderr
    assert sorted(tuple(line.split()[:2]) for line in done.stdout.splitlines()) == sorted(local.items())
    with cluster.client() as client:
        client.chat.create("job")
        for path in list(local)[:50]:
            client.kv.put(f"sums{path}", local[path])
            client.chat.send("job", f"hashed {path}", sender="test")
            client.files.put(path, path.encode())
        before = contents(client)
    shell.ok("backup", "create", tmp_path / "backup")
    shell.ok("backup", "verify", tmp_path / "backup")
    cluster.stop()
    for folder in cluster.dev.directory.glob("*/data"):
        shutil.rmtree(folder)
    with other_home(cluster, tmp_path / "new", monkeypatch) as run:
        assert run("backup", "restore", tmp_path / "backup", "--detach").returncode == 0
        assert run("fs", "fsck").returncode == 0
        with Client() as restored:
            assert contents(restored) == before
