"""The corruption marker survives restarts and disk failures."""

from __future__ import annotations

from pathlib import Path

import pytest

from raftos.member.health.quarantine import FILE_NAME, Quarantine


def test_first_corruption_reason_survives_a_restart(tmp_path: Path) -> None:
    trust = Quarantine(tmp_path)
    assert trust.lost is None
    trust.mark_corrupt("it differs at entry 64")
    trust.mark_corrupt("something else")
    for found in (trust, Quarantine(tmp_path)):
        assert found.lost is not None
        assert "it differs at entry 64" in found.lost
        assert "raftos dev rejoin" in found.lost


@pytest.mark.parametrize("content", [b"", b"{", b"\xff\x00", b'{"reason": 5}'])
def test_unreadable_marker_still_means_corrupt(tmp_path: Path, content: bytes) -> None:
    (tmp_path / FILE_NAME).write_bytes(content)
    assert "damaged" in (Quarantine(tmp_path).lost or "")


def test_half_written_marker_is_ignored(tmp_path: Path) -> None:
    """The process stopped before the rename; the next check detects the corruption again."""
    (tmp_path / "corrupt.json.new").write_bytes(b'{"rea')
    trust = Quarantine(tmp_path)
    assert trust.lost is None
    trust.mark_corrupt("it differs")
    assert "it differs" in (Quarantine(tmp_path).lost or "")


def test_failed_marker_write_is_retried(tmp_path: Path) -> None:
    """Until then, the verdict holds in memory."""
    folder = tmp_path / "data"
    trust = Quarantine(folder)
    trust.mark_corrupt("it differs")
    assert trust.lost is not None
    trust.persist()
    assert Quarantine(folder).lost is None
    folder.mkdir()
    trust.persist()
    assert "it differs" in (Quarantine(folder).lost or "")


def test_marker_is_only_in_memory_without_a_directory() -> None:
    trust = Quarantine()
    trust.mark_corrupt("it differs")
    trust.persist()
    assert trust.lost is not None
