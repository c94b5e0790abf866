import random

import pytest

from raftos import Client
from raftos.backup.target import DirectoryTarget


def test_incomplete_backup_does_not_displace_a_complete_one(file_cluster, tmp_path, monkeypatch, caplog):
    target = tmp_path / "backups"
    with Client() as client:
        complete = client.backup.create(target)
        client.files.put("/lost", bytes(1_000_000))
        monkeypatch.setattr(
            "raftos.chunks.large.Large._existing_path", lambda *_: None
        )  # Every disk loses it.
        incomplete = client.backup.create(target)
        assert not incomplete.complete
        client.backup.export_state(target, tmp_path / "state")
        assert f"--id {incomplete.id}" in caplog.text
        assert client.backup.prune(target, keep=1).removed == []
        assert complete in client.backup.list(target)


@pytest.mark.slow
def test_prune_reads_only_what_it_must(file_cluster, tmp_path, monkeypatch):
    target, read, sizes = tmp_path / "backups", DirectoryTarget.read, []
    with Client() as client:
        client.files.put("/large", random.Random(1).randbytes(4_000_000))
        for _ in range(3):
            client.backup.create(target)
        monkeypatch.setattr(
            DirectoryTarget, "read", lambda *given: sizes.append(len(data := read(*given))) or data
        )
        assert len(client.backup.prune(target, keep=2, verify=False).removed) == 1
        assert sum(sizes) < 4_000_000 / 20
        assert len(client.backup.prune(target, keep=1).removed) == 1
        assert sum(sizes) > 4_000_000
