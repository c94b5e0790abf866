"""Commands that delete or overwrite data change nothing when their input is ambiguous."""

import pytest

from raftos import Client
from raftos.chunks.content import name_of
from tests.unit.chunks.disks import random_bytes
from tests.waiting import wait_until

pytestmark = pytest.mark.slow


@pytest.fixture
def client(file_cluster):
    with Client() as connected:
        yield connected


def test_purge_needs_a_path_and_warns_if_it_erases_nothing(raftos, client):
    for content in (b"old", b"current"):
        client.files.put("/data/f", content)
    assert raftos("fs", "purge", "", "--yes").exit_code == 2
    assert "no deleted or old contents" in raftos("fs", "purge", "/dat", "--yes").stderr
    assert client.files.cat("/data/f", version=1) == b"old"


def test_sync_from_a_missing_directory_deletes_nothing(raftos, client, tmp_path):
    client.files.put("/data/f", b"kept")
    done = raftos("fs", "sync", "--delete", str(tmp_path / "missing"), "/data")
    assert done.exit_code == 2
    assert "add --down" in done.stderr
    assert client.files.cat("/data/f") == b"kept"


def test_fsck_drops_only_on_request_and_spares_a_readable_history(raftos, client, tmp_path):
    lost = random_bytes(300_000)
    client.files.put("/history", b"readable")
    for path in ("/history", "/lost"):
        client.files.put(path, lost)
    wait_until("all replicas exist", lambda: client.files.fsck().clean)

    def destroy_replicas():
        for replica in list(tmp_path.rglob(name_of(lost).hex())):
            replica.unlink()
        return client.files.fsck().missing

    # A member can receive the chunk again between two deletions.
    wait_until("no replica is left", destroy_replicas)
    assert raftos("fs", "fsck").exit_code == 1
    done = raftos("fs", "fsck", "--drop-lost")
    assert done.exit_code == 1
    assert "dropped '/lost'" in done.stderr
    assert "readable older version stay" in done.stderr
    assert [each.name for each in client.files.ls("/")] == ["history"]


@pytest.mark.parametrize(
    "arguments",
    [
        "rm ann --transfer-to bob --purge",
        "rm ann --transfer-to ann",
        "put ann --role user --keep --inherit --purge",
    ],
)
def test_contradictory_options_remove_no_user_and_no_data(raftos, client, arguments):
    for name in ("ann", "bob"):
        client.access.put_user(name, "user", policies=["personal"])
    client.files.put("/home/ann/f", b"kept")
    assert raftos("user", *arguments.split(), "--yes").exit_code == 2
    assert not client.access.belongings("ann").is_removed
    assert client.files.cat("/home/ann/f") == b"kept"


def test_cancelled_removal_keeps_the_member(raftos, client):
    assert raftos("node", "remove", "n3", "--cancel", "--force", "--yes").exit_code == 2
    assert "was not leaving" in raftos("node", "remove", "n3", "--cancel", "--yes").stderr
    assert [each.name for each in client.members.show().items] == ["n1", "n2", "n3"]


def test_export_replaces_a_file_only_on_request_and_never_a_link(raftos, client, tmp_path):
    def export(target, *options):
        return raftos("kv", "export", str(target), "--format", "jsonl", *options).exit_code

    client.kv.put("exported", "value")
    (file := tmp_path / "keys.jsonl").write_text("own")
    (link := tmp_path / "link").symlink_to(file)
    assert export(file) == 4
    assert export(link, "--overwrite") == 2
    assert file.read_text() == "own"
    assert link.is_symlink()
    assert export(file, "--overwrite") == export(file) == 0
    assert "exported" in file.read_text()
