"""Fixtures that run the CLI in-process and capture stdout, stderr and the exit code."""

from __future__ import annotations

import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from raftos.client import contexts
from raftos_cli.main import root
from tests.unit.client.conftest import cluster as cluster
from tests.unit.client.conftest import file_cluster as file_cluster
from tests.unit.client.conftest import memory_cluster as memory_cluster

Raftos = Callable[..., Result]


@pytest.fixture
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """An isolated RAFTOS_HOME, with the environment variables that select a cluster unset."""
    monkeypatch.setenv("RAFTOS_HOME", str(tmp_path / "home"))
    for variable in ("RAFTOS_ENDPOINTS", "RAFTOS_TOKEN", "RAFTOS_TOKEN_FILE", "RAFTOS_CONTEXT"):
        monkeypatch.delenv(variable, raising=False)
    return tmp_path / "home"


@pytest.fixture
def raftos(home: Path) -> Raftos:
    """Return a function that runs the CLI in this process, such as `raftos("kv", "get", "a")`."""
    runner = CliRunner()

    def run(*arguments: str, stdin: bytes | None = None) -> Result:
        return runner.invoke(root, list(arguments), input=stdin)

    return run


@pytest.fixture
def dead_context(home: Path) -> str:
    """Create a current context whose only endpoint refuses connections, and return that endpoint."""
    endpoint = "http://127.0.0.1:9"
    contexts.put("gone", contexts.Context((endpoint,), "ab" * 32, "lost"))
    return endpoint


@pytest.fixture
def bind_mount(tmp_path):
    """A function that mounts a directory at a path, and returns the only file in that directory."""
    file = tmp_path / "shared/results.csv"
    file.parent.mkdir()
    file.touch()
    points = []

    def mount(point):
        point.mkdir(parents=True, exist_ok=True)
        if subprocess.run(["mount", "--bind", file.parent, point], check=False).returncode:
            pytest.skip("needs permission to mount")
        points.append(point)
        return file

    yield mount
    for point in points:
        subprocess.run(["umount", point], check=True)
