"""Backups of a cluster whose state has a format that this version does not know."""

import io
import sqlite3
from contextlib import closing

import pytest

from raftos.backup.catalog import open_catalog
from raftos.client import Client
from raftos.errors import InvalidInput
from raftos.state import snapshot
from tests.unit.api.harness import TOKEN
from tests.unit.gateways.s3_harness import Served

TABLES = "file_chunks file_entries file_folders file_segments file_versions secret_keys secrets tallies"


@pytest.fixture(scope="module")
def client(tmp_path_factory):
    """A member with old versions, a deleted folder, a multipart file and a secret."""
    with closing(Served(tmp_path_factory.mktemp("member"))) as served:
        served.run(served.api.member.register())
        with Client([served.endpoint], token=TOKEN) as client:
            for number, path in enumerate(("/data/a", "/data/a", "/gone/deep/b")):
                client.files.put(path, b"%d" % number * 50_000)
            client.files.rm("/gone", recursive=True)
            client.secrets.set("password", "x")
            s3, at = served.client(), {"Bucket": "data", "Key": "parts"}
            at["UploadId"] = s3.create_multipart_upload(**at)["UploadId"]
            part = {"ETag": s3.upload_part(**at, PartNumber=1, Body=b"p" * 50_000)["ETag"], "PartNumber": 1}
            s3.complete_multipart_upload(**at, MultipartUpload={"Parts": [part]})
            yield client


def rewrite_snapshots(monkeypatch, script):
    def rewrite(path):
        with closing(sqlite3.connect(path)) as db:
            db.executescript(script)

    monkeypatch.setattr(snapshot, "erase_removed_words", rewrite)


def test_views_agree_with_the_tables(client, monkeypatch):
    def summary():
        client.snapshot.save(file := io.BytesIO())
        with open_catalog(file) as catalog:
            lost = {each: catalog.unreadable_versions(each[0].__ne__) for each in catalog.chunks()}
            return lost, catalog.files, catalog.secrets, catalog.store_key_ids

    from_views = summary()
    rewrite_snapshots(monkeypatch, "UPDATE tallies SET value = 5 WHERE name = 'cluster.level'")
    assert from_views == summary()
    assert list(map(len, from_views[0].values())) == [1, 1, 1, 1]


def test_only_a_restore_needs_to_know_the_format(client, monkeypatch, tmp_path):
    renames = "".join(f"ALTER TABLE {table} RENAME TO new_{table};" for table in TABLES.split())
    renames += "UPDATE machine SET format = format + 1"
    rewrite_snapshots(monkeypatch, renames)
    target = tmp_path / "backup"
    # The state of this harness has no cluster id, so its backups count as foreign.
    first, second = (client.backup.create(target, shared_target=True) for _ in range(2))
    assert first.complete is True
    assert first.files == 2
    assert first.secrets == 1
    assert client.backup.prune(target, keep=1, across_clusters=True).kept == [second.id]
    assert client.backup.verify(target).problems == []
    with pytest.raises(InvalidInput, match="newer"):
        client.backup.export_state(target, tmp_path / "state")
    with pytest.raises(InvalidInput, match="newer"):
        client.backup.get(target, "/data", tmp_path / "data")
