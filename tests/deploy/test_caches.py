"""Nightly parts that run at once share the caches of programs and images."""

import os
from concurrent.futures import ThreadPoolExecutor

from tests.deploy import tools

MICROMAMBA = """#!/bin/sh
echo "$5" >>"$0.calls"
mkdir "$5"
sleep 0.2
"""


def test_concurrent_parts_install_the_programs_once(tmp_path, monkeypatch):
    (tmp_path / "micromamba").write_text(MICROMAMBA)
    (tmp_path / "micromamba").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    with ThreadPoolExecutor(2) as pool:
        list(pool.map(tools.install, [tmp_path / "programs"] * 2))
    assert (tmp_path / "programs").is_dir()
    assert len((tmp_path / "micromamba.calls").read_text().splitlines()) == 1
