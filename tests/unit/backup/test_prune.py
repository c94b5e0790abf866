from raftos import Client
from tests.unit.client.conftest import file_cluster as file_cluster
from tests.unit.client.conftest import home as home
from tests.unit.client.conftest import memory_cluster as memory_cluster


def test_incomplete_backup_does_not_displace_a_complete_one(file_cluster, tmp_path, monkeypatch):
    target = tmp_path / "backups"
    with Client() as client:
        complete = client.backup.create(target)
        client.files.put("/lost", bytes(1_000_000))
        monkeypatch.setattr(
            "raftos.chunks.large.Large._existing_path", lambda *_: None
        )  # Every disk loses it.
        assert not client.backup.create(target).complete
        assert client.backup.prune(target, keep=1).removed == []
        assert complete in client.backup.list(target)
