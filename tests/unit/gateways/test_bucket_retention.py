"""A bucket retains what the command line deletes or replaces, and frees what S3's clients do."""

import shutil
from contextlib import closing

import pytest

from raftos.client import Client
from raftos.errors import NotFound
from tests.trees import write
from tests.unit.api.harness import TOKEN
from tests.unit.gateways.s3_harness import MIB, Served, s3

__all__ = ["s3"]  # Imported fixtures.


@pytest.fixture
def served(tmp_path):
    with closing(Served(tmp_path)) as member:
        yield member


@pytest.fixture
def fs(served, s3):
    s3.put_object(Bucket="docs", Key="sub/a", Body=b"first")
    s3.put_object(Bucket="docs", Key="other", Body=b"other")
    with Client([served.endpoint], token=TOKEN) as client:
        yield client.files


def is_retained(served, fs, path="/docs/sub/a"):
    served.expire()
    try:
        fs.restore(path, version=1)
    except NotFound:
        return False
    return fs.cat(path) == b"first"


def complete_upload(s3):
    target = {"Bucket": "docs", "Key": "sub/a"}
    target["UploadId"] = s3.create_multipart_upload(**target)["UploadId"]
    part = s3.upload_part(**target, PartNumber=1, Body=b"part")
    s3.complete_multipart_upload(
        **target, MultipartUpload={"Parts": [{"PartNumber": 1, "ETag": part["ETag"]}]}
    )


OWN_CHANGES = {
    "rm": lambda fs: fs.rm("/docs/sub/a"),
    "rm -r": lambda fs: fs.rm("/docs", recursive=True),
    "put": lambda fs: fs.put("/docs/sub/a", b"second"),
    "cp": lambda fs: fs.cp("/docs/other", "/docs/sub/a"),
}
S3_CHANGES = {
    "delete": lambda s3: s3.delete_object(Bucket="docs", Key="sub/a"),
    "small": lambda s3: s3.put_object(Bucket="docs", Key="sub/a", Body=b"second"),
    "large": lambda s3: s3.put_object(Bucket="docs", Key="sub/a", Body=bytes(2 * MIB)),
    "copy": lambda s3: s3.copy_object(Bucket="docs", Key="sub/a", CopySource="docs/other"),
    "multipart": complete_upload,
}


@pytest.mark.parametrize("change", OWN_CHANGES)
def test_other_clients_changes_are_retained(served, fs, change):
    OWN_CHANGES[change](fs)
    assert is_retained(served, fs)


@pytest.mark.parametrize("change", S3_CHANGES)
def test_changes_through_s3_are_not_retained(served, s3, fs, change):
    S3_CHANGES[change](s3)
    assert not is_retained(served, fs)


@pytest.mark.parametrize("folder", ["/", "/docs", "/docs/sub"])
def test_chosen_zero_retains_nothing(served, fs, folder):
    fs.set(folder, keep_s=0)
    fs.rm("/docs/sub/a")
    assert not is_retained(served, fs)


def test_moved_bucket_still_retains(served, fs):
    fs.mv("/docs", "/archive/docs")
    fs.rm("/archive/docs/sub/a")
    assert is_retained(served, fs, "/archive/docs/sub/a")


def test_folder_that_a_sync_has_deleted_returns_with_its_mode(served, fs, tmp_path, monkeypatch):
    monkeypatch.setenv("RAFTOS_HOME", str(tmp_path / "home"))
    site = tmp_path / "site"
    write({site / "private/key": "key", site / "index": ""})
    (site / "private").chmod(0o700)
    fs.sync(site, "/docs/site")
    shutil.rmtree(site / "private")
    fs.sync(site, "/docs/site", delete=True)
    served.expire()
    [deleted] = fs.deleted("/docs")
    fs.restore_at("/docs", deleted.deleted_ms)
    fs.sync(site, "/docs/site", down=True)
    assert (site / "private").stat().st_mode & 0o777 == 0o700


def test_deletion_stays_in_the_history_of_a_file_that_was_created_again(served, fs):
    fs.rm("/docs/sub/a")
    fs.put("/docs/sub/a", b"second")
    history = list(fs.log("/docs/sub/a"))
    served.expire()
    assert list(fs.log("/docs/sub/a")) == history
