"""Tests of the error paths of `raftos snapshot save`.

Its normal operation is tested with real daemons in tests/cluster/backup/test_snapshot_cli.py.
"""

from __future__ import annotations

import errno
import os
import stat
import subprocess
import sys
from pathlib import Path
from typing import NoReturn

import pytest

from tests.unit.cli.conftest import Raftos


def test_save_rejects_a_target_that_is_not_a_regular_file(
    raftos: Raftos, dead_context: str, tmp_path: Path
) -> None:
    pipe = tmp_path / "pipe"
    os.mkfifo(pipe)
    for file in (pipe, tmp_path):
        refused = raftos("snapshot", "save", str(file))
        assert refused.exit_code == 2
        assert "directory" in refused.stderr or f"{pipe} is a FIFO" in refused.stderr
    assert stat.S_ISFIFO(pipe.stat().st_mode)
    assert not (tmp_path / "pipe.raftos.part").exists()


def test_full_disk_error_names_the_file_and_keeps_the_old_snapshot(
    raftos: Raftos, cluster: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:

    def full(_: int) -> NoReturn:
        raise OSError(errno.ENOSPC, "No space left on device")

    file = tmp_path / "backup"
    file.write_text("the one before")
    monkeypatch.setattr(os, "fsync", full)
    refused = raftos("snapshot", "save", "--no-verify", str(file))
    assert refused.exit_code == 1
    assert refused.stderr == (
        f"Error: No space left on device: {file}.raftos.part; free some space, or choose another path\n"
    )
    assert file.read_text() == "the one before"
    assert not (tmp_path / "backup.raftos.part").exists()


def test_write_error_names_the_file(cluster: list[str], tmp_path: Path) -> None:
    file = tmp_path / "backup"
    program = (
        "import resource; resource.setrlimit(resource.RLIMIT_FSIZE, (100, 100));"
        "from raftos_cli.main import main; main()"
    )
    command = [sys.executable, "-B", "-c", program, "snapshot", "save", "--no-verify", str(file)]
    done = subprocess.run(command, check=False, capture_output=True, text=True)
    assert done.returncode == 1
    assert done.stderr == f"Error: File too large: {file}.raftos.part\n"
    assert not list(tmp_path.glob("backup*"))
