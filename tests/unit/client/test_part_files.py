"""The temporary files of a killed download are neither uploaded nor kept."""

import os
import subprocess
import sys

import pytest

from raftos.client.files.excludes import Excludes
from raftos.client.files.staging import placed
from raftos.client.files.trees import scan_local
from raftos.common import part_files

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


def test_files_are_deleted_only_by_age_if_proc_is_of_another_namespace(tmp_path, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(part_files, "_scope", part_files._scope.__wrapped__)
        patch.setattr(os, "getpid", lambda: 99_999_999)
        running = part_files.new_part(tmp_path / "file")
        running.touch()
        for age_s, is_kept in ((part_files.ABANDONED_S, True), (-60, False)):
            patch.setattr(part_files, "ABANDONED_S", age_s)
            part_files._delete_abandoned.cache_clear()
            part_files.new_part(tmp_path / "file")
            assert running.exists() == is_kept
