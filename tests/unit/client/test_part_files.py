"""The temporary files of a killed download are neither uploaded nor kept."""

import subprocess
import sys

import pytest

from raftos.client.files.excludes import Excludes
from raftos.client.files.staging import placed
from raftos.client.files.trees import scan_local

KILLED = """
import os, pathlib, sys
from raftos.client.files.staging import placed
with placed(pathlib.Path(sys.argv[1])):
    os._exit(0)
"""


@pytest.mark.slow
def test_next_download_deletes_only_abandoned_files(tmp_path):
    of_other_host = tmp_path / f".raftos-12345678-99999999-{'0' * 16}.part"
    of_other_host.touch()
    (tmp_path / "own.part").touch()
    with placed(tmp_path / "running"):
        for _ in range(2):
            subprocess.run([sys.executable, "-c", KILLED, tmp_path / "killed"], check=True)
    assert of_other_host.exists()
    assert len(list(tmp_path.glob(".raftos-*"))) == 2
    assert set(scan_local(tmp_path, Excludes(), follow=True).nodes) == {"", "/own.part", "/running"}
