"""What `raftos fs mount` checks before it contacts the cluster."""

import pytest


@pytest.mark.parametrize(("present", "package"), [("fusermount3", "rclone"), ("rclone", "fuse3")])
def test_missing_program_is_named(raftos, tmp_path, monkeypatch, present, package):
    (tmp_path / "mount").mkdir()
    (tmp_path / present).touch(0o700)
    monkeypatch.setenv("PATH", str(tmp_path))
    refused = raftos("fs", "mount", "/", str(tmp_path / "mount"))
    assert refused.exit_code == 1
    assert f"apt install {package}" in refused.stderr


@pytest.mark.parametrize("name", ["missing", "file", "."])
def test_mount_point_must_be_an_empty_directory(raftos, tmp_path, name):
    (tmp_path / "file").touch()
    refused = raftos("fs", "mount", "/", str(tmp_path / name))
    assert refused.exit_code == 2
    assert "empty directory" in refused.stderr
