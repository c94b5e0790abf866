"""Runs the tests in `application/` as a user would: outside the checkout, with a built wheel."""

import os
import shutil
import sys
from pathlib import Path

import pytest

from tests.install.conda import shell
from tools.markdown import ROOT, blocks

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(900)]
HERE = Path(__file__).parent
LIBRARIES = (
    "pytest pytest-xdist fastapi flask httpx fsspec pandas pyarrow duckdb 'dask[dataframe,distributed]'"
)
OFFLINE = "unshare -n sh -c 'ip link set lo up; exec \"$@\"' -" if os.geteuid() == 0 else ""


@pytest.fixture(scope="module")
def project(tmp_path_factory):
    directory = shutil.copytree(HERE / "application", tmp_path_factory.mktemp("user") / "application")
    shell(f"{sys.executable} -m venv .venv && .venv/bin/pip install -q uv", directory)
    shell(f".venv/bin/uv build -q --wheel --out-dir . {HERE.parents[1]}", directory)
    shell(f".venv/bin/uv pip install -q --python .venv *.whl {LIBRARIES}", directory)
    yield directory
    shutil.rmtree(directory)


@pytest.mark.parametrize("file", sorted(each.name for each in HERE.glob("application/check_*.py")))
def test_application(project, tmp_path, file):
    (contexts := tmp_path / "contexts.json").write_text("the user's own")
    variables = {"RAFTOS_HOME": tmp_path, "RAFTOS_ENDPOINTS": "127.0.0.1:1", "RAFTOS_CONTEXT": "production"}
    assert " passed" in shell(f"{OFFLINE} .venv/bin/pytest -q -n 2 {file}", project, **variables)
    assert list(tmp_path.iterdir()) == [contexts]
    assert contexts.read_text() == "the user's own"


@pytest.mark.parametrize("package", ["raftos", "raftos_cli"])
def test_plugin_does_not_warn_a_program_that_calls_pytest(project, package):
    (project / "test_sum.py").write_text("def test_sum(): assert 1 + 1 == 2")
    program = f"import {package}, pytest; exit(pytest.main(['-q', '-Werror', 'test_sum.py']))"
    assert "1 passed" in shell(f'.venv/bin/python -c "{program}"', project)


def test_flask_example_can_be_tested_without_a_context(project, tmp_path):
    pages = ROOT / "docs" / "howto"
    (project / "app.py").write_text(next(blocks(pages / "python.md", "py")).text)
    (project / "test_app.py").write_text([*blocks(pages / "python.md", "py")][-1].text)
    assert "1 passed" in shell(f"{OFFLINE} .venv/bin/pytest -q test_app.py", project, RAFTOS_HOME=tmp_path)
