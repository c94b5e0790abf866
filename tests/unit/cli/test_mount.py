"""What `raftos fs mount` checks before it contacts the cluster."""

import pytest


def test_missing_program_is_named(raftos, tmp_path, monkeypatch):
    (tmp_path / "mount").mkdir()
    monkeypatch.setenv("PATH", str(tmp_path))
    refused = raftos("fs", "mount", "/", str(tmp_path / "mount"))
    assert refused.exit_code == 1
    assert "apt install fuse3" in refused.stderr


@pytest.mark.parametrize("name", ["missing", "file", "."])
def test_mount_point_must_be_an_empty_directory(raftos, tmp_path, name):
    (tmp_path / "file").touch()
    refused = raftos("fs", "mount", "/", str(tmp_path / name))
    assert refused.exit_code == 2
    assert "empty directory" in refused.stderr
