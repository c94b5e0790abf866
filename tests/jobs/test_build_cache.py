"""What uv caches for the builds of a project's own packages."""

import os
import sys
import threading

import pytest

from raftos.client.jobs.resolver import find_uv
from raftos.launcher import eviction
from raftos.launcher.environment import install_packages, virtual_environment
from tests.unit.jobs.cache_files import names

BACKEND = """import zipfile
def build_wheel(directory, *_, **__):
    with zipfile.ZipFile(f"{directory}/app-1-py3-none-any.whl", "w") as wheel:
        wheel.writestr("app-1.dist-info/METADATA", "Metadata-Version: 2.1\\nName: app\\nVersion: 1\\n")
        wheel.writestr("app-1.dist-info/WHEEL", "Wheel-Version: 1.0\\nRoot-Is-Purelib: true\\n")
        wheel.writestr("app-1.dist-info/RECORD", "")
    return "app-1-py3-none-any.whl"
build_editable = build_wheel
"""


@pytest.mark.parametrize("package", [".", "--editable=."])
def test_builds_of_a_project_leave_nothing_behind(tmp_path, monkeypatch, package):
    class Requirements:
        def extract(self, table, directory):
            (directory / "requirements.txt").touch()

    variables = {"HOME": str(tmp_path), "RAFTOS_RESULT": "/none/r", "RAFTOS_JOB_UV": find_uv()}
    monkeypatch.setattr(os, "environ", {**variables, "PATH": f"{sys.base_prefix}/bin"})
    root, counts, threads = tmp_path / ".cache/raftos", [], set(threading.enumerate())
    for task in "ab":
        (tree := tmp_path / task / "job").mkdir(parents=True)
        (tree / "backend.py").write_text(BACKEND)
        (tree / "pyproject.toml").write_text(
            '[build-system]\nrequires = []\nbuild-backend = "backend"\nbackend-path = ["."]'
        )
        with virtual_environment(Requirements(), {}, tree) as venv:
            install_packages(venv, {"packages": [package]}, tree)
        for thread in set(threading.enumerate()) - threads:
            thread.join()
        eviction.evict(root, variables["RAFTOS_JOB_UV"])
        counts.append(len([*root.rglob("*")]))
        assert "app-1.dist-info" in names(tree.with_name("site"))
    assert counts[0] == counts[1]
    assert names(tmp_path / ".cache") == {"raftos"}
