"""A backup that is made as soon as a purge has returned holds none of the purged contents."""

import os
import re
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from random import Random
from unittest.mock import patch

import boto3
import pytest
from click.testing import CliRunner

from raftos.client import Client
from raftos.errors import RaftosError
from raftos_cli.main import root
from tests.cluster.backup.places import other_home, use_s3
from tests.cluster.harness.growing import Growing
from tests.waiting import wait_until

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(600)]

KEPT = b"contents that stay"
PURGED = b"contents to erase"


def contents_in(directory):
    """Return the markers that occur in any file under a directory."""
    pattern = re.compile(b"|".join((KEPT, PURGED)))
    files = [each for each in directory.rglob("*") if each.is_file()]
    markers = set()
    for file in files:
        with suppress(FileNotFoundError):  # A running member deletes its databases' journals.
            markers.update(pattern.findall(file.read_bytes()))
    return markers


def content(marker, number):
    """Random bytes surround the marker, so that no compression hides it."""
    random = Random(number)
    return random.randbytes(300) + marker + random.randbytes(300)


@pytest.mark.parametrize(
    ("kind", "count", "kills_leader"),
    [
        ("folder", 10, False),
        ("bucket", 10, False),
        ("folder", 30_000, False),
        ("bucket", 30_000, False),
        ("folder", 30_000, True),
        ("bucket", 30_000, True),
    ],
)
def test_backup_after_a_purge_has_none_of_its_contents(
    cluster, tmp_path, monkeypatch, kind, count, kills_leader
):
    script = Growing(cluster)
    with cluster.client(timeout_s=60) as client:
        client.files.put("/kept", content(KEPT, -1))
        if kind == "bucket":
            use_s3(client, monkeypatch, tmp_path)
            with closing(boto3.Session().client("s3")) as s3:
                s3.create_bucket(Bucket="data")
                for number in (count, count + 1):
                    s3.put_object(Bucket="data", Key="deep/er/object", Body=content(PURGED, number))
        stored = client.files.put_many(
            (f"/data/{number % 7}/{number % 3}/{number}", content(PURGED, number)) for number in range(count)
        )
        assert not [each for each in stored if isinstance(each, RaftosError)]
        assert PURGED in contents_in(cluster.directory)

        script.ok("fs", "rm", "-r", "/data")
        with ThreadPoolExecutor(1) as thread:
            purge = thread.submit(script.ok, "fs", "purge", "/data", "--yes", "--timeout", "60")
            if kills_leader:
                with client.events(["files.purged"]) as events:
                    next(events)
                leader = cluster.leader()
                assert not purge.done()
                cluster.kill(leader)
            assert "purged 0 bytes" not in purge.result()
        script.ok("backup", "create", tmp_path / "target")
    assert contents_in(tmp_path / "target") == {KEPT}

    with other_home(cluster, tmp_path / "new", monkeypatch) as run:
        restored = run("backup", "restore", tmp_path / "target", "--detach")
        assert restored.returncode == 0, restored.stderr
        with Client() as client:
            wait_until("the contents are replicated", lambda: client.files.fsck().clean)
        assert contents_in(tmp_path / "new") == {KEPT}


@pytest.mark.parametrize("has_files", [True, False])
def test_backups_omit_expired_contents_that_a_users_purge_spares(cluster, tmp_path, has_files):
    script = Growing(cluster)
    with cluster.client() as admin:
        admin.access.put_user("ann", "user", password="a long password", policies=["personal"])
        admin.files.mkdir("/home/ann/scratch")
        admin.files.set("/home/ann/scratch", keep_s=0)
        admin.files.put_many([("/home/ann/scratch/a", content(PURGED, 1)), ("/home/ann/b", content(KEPT, 2))])
        admin.files.rm("/home/ann/scratch", recursive=True)
        wait_until("the folder has expired", lambda: not admin.files.retained_bytes("/"))
        token = admin.access.login("ann", "a long password").token
        with cluster.environment(), patch.dict(os.environ, RAFTOS_TOKEN=token):
            assert CliRunner().invoke(root, ["fs", "purge", "/home/ann", "-y"]).exit_code == 0
        assert admin.files.fsck().chunks == 2
        script.ok("backup", "create", tmp_path / "before")
        assert contents_in(tmp_path / "before") == {KEPT}
        if not has_files:
            admin.files.rm("/home/ann/b")
            with cluster.environment(), Client(token=token) as ann:
                ann.files.purge("/home/ann")
            assert not admin.access.belongings("ann").items
    script.ok("user", "rm", "ann", "--purge", "--yes")
    script.ok("backup", "create", "--new-target", tmp_path / "target")
    assert not contents_in(tmp_path / "target")
