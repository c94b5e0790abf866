"""Durable, atomic file writes."""

from __future__ import annotations

import os
import stat
from pathlib import Path

import pytest

from raftos.common.durable import DRAFT, write_file
from tests.unit.filling import full_disk


def test_file_is_synced_before_the_rename_and_the_directory_after(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise a power cut could leave an empty or missing file."""
    file, fsync = tmp_path / "file.json", os.fsync
    synced: list[tuple[bool, bool]] = []

    def watched(descriptor: int) -> None:
        synced.append((stat.S_ISDIR(os.fstat(descriptor).st_mode), file.exists()))
        fsync(descriptor)

    monkeypatch.setattr(os, "fsync", watched)
    write_file(file, b"content")
    assert file.read_bytes() == b"content"
    assert synced == [(False, False), (True, True)]


def test_full_disk_keeps_the_old_file_and_leaves_no_temp_file(tmp_path: Path) -> None:
    file = tmp_path / "file.json"
    write_file(file, b"before")
    with full_disk(), pytest.raises(OSError, match="too large"):
        write_file(file, b"after")
    assert file.read_bytes() == b"before"
    assert list(tmp_path.iterdir()) == [file]


def test_file_is_private_and_a_symlink_at_the_temp_path_is_not_followed(tmp_path: Path) -> None:
    file, elsewhere = tmp_path / "file.json", tmp_path / "elsewhere"
    elsewhere.write_bytes(b"not ours")
    (tmp_path / f"file.json{DRAFT}").symlink_to(elsewhere)
    write_file(file, b"content")
    assert file.stat().st_mode & 0o777 == 0o600
    assert file.read_bytes() == b"content"
    assert elsewhere.read_bytes() == b"not ours"
