"""The startup checks of the data directory and the secret file."""

from __future__ import annotations

import os
import threading
from pathlib import Path

import pytest

from raftos.errors import StartupError
from raftos.levels import FORMAT
from raftos.node.directory import REMOVED, DataDirectory, read_secrets
from tests.unit.api.harness import members_config

SECRET = "00" * 32


def test_new_directory_is_claimed_and_can_be_reopened(tmp_path: Path) -> None:
    config = members_config(tmp_path / "data", ["n1"], "n1")
    for _ in range(2):
        with DataDirectory(config) as directory:
            directory.claim()
    assert (tmp_path / "data").stat().st_mode & 0o077 == 0


def test_parent_directories_are_synced(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise a power failure could lose the whole data directory."""
    synced = set()
    fsync = os.fsync

    def noted(descriptor: int) -> None:
        synced.add(os.fstat(descriptor).st_ino)
        fsync(descriptor)

    monkeypatch.setattr(os, "fsync", noted)
    folder = tmp_path / "members" / "n1" / "data"
    for _ in range(2):
        DataDirectory(members_config(folder, ["n1"], "n1")).close()
        assert folder.parent.stat().st_ino in synced
    assert {each.stat().st_ino for each in (tmp_path, tmp_path / "members", folder.parent)} <= synced


def test_second_daemon_is_rejected_until_the_first_exits(tmp_path: Path) -> None:
    config = members_config(tmp_path, ["n1"], "n1")
    with DataDirectory(config), pytest.raises(StartupError, match="another daemon"):
        DataDirectory(config)
    DataDirectory(config).close()


@pytest.mark.parametrize(
    ("identity", "sentence"),
    [
        (f'{{"cluster_id":"c","member_id":"id-n2","format":{FORMAT}}}', "belongs to member id-n2"),
        (f'{{"cluster_id":"x","member_id":"id-n1","format":{FORMAT}}}', "of cluster x"),
        (f'{{"cluster_id":"c","member_id":"id-n1","format":{FORMAT + 1}}}', "run the newer one"),
        ('{"cluster_id":"c","member_id":"id-n1","format":9}', "made by an earlier development version"),
        ('{"cluster_id":', "cannot read"),
        ("{}", "cannot read"),
    ],
)
def test_foreign_directory_is_rejected_and_left_unchanged(
    tmp_path: Path, identity: str, sentence: str
) -> None:
    """Covers another member, another cluster, an unsupported format and a damaged identity."""
    (tmp_path / "identity.json").write_text(identity)
    with pytest.raises(StartupError, match=sentence):
        DataDirectory(members_config(tmp_path, ["n1"], "n1"))
    assert [(file.name, file.read_text()) for file in tmp_path.iterdir()] == [("identity.json", identity)]


@pytest.mark.parametrize("identity", [b"\0" * 64, b'{"cluster_id":"\xff","member_id":"id-n1"}', b""])
def test_damaged_identity_error_names_the_file_and_the_fix(tmp_path: Path, identity: bytes) -> None:
    file = tmp_path / "identity.json"
    file.write_bytes(identity)
    with pytest.raises(StartupError) as caught:
        DataDirectory(members_config(tmp_path, ["n1"], "n1"))
    assert caught.value.message.startswith(f"cannot read {file}: ")
    assert all(each in caught.value.message for each in ("restore that file", "--rejoin"))
    assert file.read_bytes() == identity


def test_data_without_an_identity_is_rejected(tmp_path: Path) -> None:
    """Guessing the data's owner could destroy the data."""
    (tmp_path / "journal").mkdir()
    with pytest.raises(StartupError, match="no identity"):
        DataDirectory(members_config(tmp_path, ["n1"], "n1"))


def test_uncreatable_directory_raises_startup_error(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    with pytest.raises(StartupError, match="cannot use the data directory"):
        DataDirectory(members_config(tmp_path / "file" / "data", ["n1"], "n1"))


@pytest.mark.parametrize(
    ("text", "mode", "sentence"),
    [
        (SECRET, 0o644, "chmod 600"),
        (SECRET, 0o640, "chmod 600"),
        (SECRET[:-2], 0o600, "32 bytes"),
        ("not hex", 0o600, "32 bytes"),
        ("ü" * 64, 0o600, "as hex"),
        ("", 0o600, "32 bytes"),
        (f"{SECRET}\n{SECRET[:-2]}", 0o600, "32 bytes"),
        (f"{SECRET}\n" * 3, 0o600, "32 bytes"),
    ],
)
def test_exposed_or_malformed_secret_is_rejected(tmp_path: Path, text: str, mode: int, sentence: str) -> None:
    """The error message never contains the secret."""
    file = tmp_path / "secret"
    file.write_text(text)
    file.chmod(mode)
    with pytest.raises(StartupError, match=sentence) as caught:
        read_secrets(file)
    assert not text or text not in caught.value.message


def test_a_secret_is_read(tmp_path: Path) -> None:
    """A secret is 64 hex digits, with an optional newline; during a rotation there are two lines."""
    file = tmp_path / "secret"
    for text, secrets in ((f"{SECRET}\n", (bytes(32),)), (f"{SECRET}\n{'01' * 32}", (bytes(32), b"\1" * 32))):
        file.write_text(text)
        file.chmod(0o600)
        assert read_secrets(file) == secrets
    with pytest.raises(StartupError, match="cannot read"):
        read_secrets(tmp_path / "missing")


def test_secret_can_come_from_a_named_pipe(tmp_path: Path) -> None:
    """Opening it again, to sync it, would wait for a second writer."""
    os.mkfifo(pipe := tmp_path / "secret", 0o600)
    found = []
    reader = threading.Thread(target=lambda: found.extend(read_secrets(pipe)), daemon=True)
    reader.start()
    pipe.write_text(SECRET)
    reader.join(10)
    assert found == [bytes.fromhex(SECRET)]


def test_directory_of_a_removed_member_is_rejected_and_left_unchanged(tmp_path: Path) -> None:
    config = members_config(tmp_path, ["n1"], "n1")
    with DataDirectory(config) as directory:
        directory.claim()
    (tmp_path / REMOVED).write_text("{}")
    before = set(tmp_path.rglob("*"))
    with pytest.raises(StartupError, match="was removed"):
        DataDirectory(config)
    assert set(tmp_path.rglob("*")) == before
