"""The marker file that reveals a lost journal."""

from __future__ import annotations

from pathlib import Path

import msgspec
import pytest
import structlog

from raftos.node.journal_marker import JournalMarker
from tests.unit.api.harness import members_config


def test_marker_applies_only_to_its_member_and_cluster(tmp_path: Path) -> None:
    """A new member id with the same configuration file starts without a marker."""
    config = members_config(tmp_path / "data", ["n1"], "n1")
    file = tmp_path / "member.json"
    assert not JournalMarker(file, config).is_remembered()
    JournalMarker(file, config).remember()
    assert JournalMarker(file, config).is_remembered()
    for change in ({"member_id": "id-n9"}, {"cluster_id": "another"}):
        successor = JournalMarker(file, msgspec.structs.replace(config, **change))
        assert not successor.is_remembered()
    successor.remember()
    assert successor.is_remembered()
    assert not JournalMarker(file, config).is_remembered()


@pytest.mark.parametrize("in_the_way", ["member.begun", "member.begun.new"])
def test_unwritable_marker_only_logs_a_warning(tmp_path: Path, in_the_way: str) -> None:
    """The configuration may be mounted read-only, for example."""
    (tmp_path / in_the_way / "x").mkdir(parents=True)
    marker = JournalMarker(tmp_path / "member.json", members_config(tmp_path / "data", ["n1"], "n1"))
    with structlog.testing.capture_logs() as logs:
        marker.remember()
    assert not marker.is_remembered()
    assert [entry["event"] for entry in logs] == ["a lost journal would not be noticed"]
