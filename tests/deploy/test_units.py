"""Checks the systemd units with `systemd-analyze`."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from tests.deploy.manifests import DEPLOY
from tests.deploy.tools import output, program

INSTALLED = "/opt/raftos/bin"
UNITS = sorted((DEPLOY / "systemd").glob("*.service"))


@pytest.mark.parametrize("unit", UNITS, ids=lambda unit: unit.stem)
def test_systemd_accepts_each_unit_without_warnings(unit: Path, tmp_path: Path) -> None:
    """An unknown setting is ignored, so the service would start without that protection."""
    copy = tmp_path / unit.name
    copy.write_text(unit.read_text().replace(INSTALLED, str(Path(sys.executable).parent)))
    analyze = program("systemd-analyze", "systemd")
    assert output(analyze, "verify", "--recursive-errors=no", copy) == ""
    if unit.stem == "raftos":
        output(analyze, "security", "--offline=true", "--threshold=20", copy)


@pytest.mark.parametrize("file", ["systemd/raftos-agent.service", "../docs/operations/install.md"])
def test_units_that_run_tasks_start_after_network_filesystems(file: str) -> None:
    (ordering,) = (line for line in (DEPLOY / file).read_text().splitlines() if line.startswith("After="))
    assert "remote-fs.target" in ordering.split()
